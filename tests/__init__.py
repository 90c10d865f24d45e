import sys

# Even with PYTHONDONTWRITEBYTECODE: each process of each run would compile the product and the tests again.
sys.dont_write_bytecode = False
