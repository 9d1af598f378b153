"""`--env programs`: coding agents repair small repositories in sandboxes."""
