"""A small Django shop that uses replikv."""
