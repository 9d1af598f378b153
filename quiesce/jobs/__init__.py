"""`Job`: the engine, the controller and the servers of a job, assembled behind one object."""
