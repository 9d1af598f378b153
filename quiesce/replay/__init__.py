"""Records a loop's calls and events and replays them, independent of any server."""
