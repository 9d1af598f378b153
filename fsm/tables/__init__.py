"""The transition tables as data, and the invariants they must satisfy."""
