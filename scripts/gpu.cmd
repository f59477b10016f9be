@echo off
rem The counterpart of `make gpu` for Windows. It writes out\gpu.json.
rem It runs this folder's sources with the libraries that `uv tool install` has installed for Tapestry.
setlocal
cd /d "%~dp0.."
rem This does not ask `uv tool dir`, because cmd would garble a user's name that is not ASCII.
if not defined UV_TOOL_DIR set "UV_TOOL_DIR=%APPDATA%\uv\tools"
set "PYTHON=%UV_TOOL_DIR%\tapestry-swarm\Scripts\python.exe"
if not exist "%PYTHON%" (
    echo Install Tapestry first, as docs\guides\installing.md says, or set UV_TOOL_DIR to what `uv tool dir` prints.
    exit /b 2
)
set "PYTHONPATH=%CD%"
set "PYTHONUTF8=1"
set "TAPESTRY_DEDICATED=1"
if not defined OMP_NUM_THREADS set "OMP_NUM_THREADS=1"
"%PYTHON%" -m tests.lab.gpu %*
exit /b %ERRORLEVEL%
