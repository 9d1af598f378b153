"""The code behind `quiesce.harbor` that imports Harbor: its environments, trials and Terminus-2."""
