import sys

# Even with PYTHONDONTWRITEBYTECODE: each process of each run would compile the product and the tests again.
sys.dont_write_bytecode = False

# A failed assertion in the harness shows its values. Programs that tests start don't pay for an import of pytest.
if "pytest" in sys.modules:
    sys.modules["pytest"].register_assert_rewrite("tests.harness")
