"""The APIs of model servers: their requests, replies and sampling parameters."""
