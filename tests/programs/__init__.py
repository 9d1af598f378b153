import pytest

pytest.register_assert_rewrite("tests.programs.job")  # its assertions say what they compared
