import pytest

pytest.register_assert_rewrite("tests.programs.job")  # Its failed assertions then show values.
