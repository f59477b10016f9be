"""Commands that work on a run or its model without taking part in it. The core of `peers` imports none of them."""
