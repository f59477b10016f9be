"""The implementations for Windows, which reach its API through pywin32."""
