"""How scheduled jobs are stored in the map, and what that says about their health. ``recipes/jobs/`` runs them."""
