"""`Engine` and `BlockingEngine`: periodic saves, failure limits, preemption and estimates."""
