"""A small FastAPI shop that uses replikv."""
