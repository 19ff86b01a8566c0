from tests.support.steady_clock import steady_clock, steady_clock_for_coroutines  # noqa: F401
