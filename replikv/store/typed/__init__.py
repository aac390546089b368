"""Typed maps, whose values are all instances of one class."""
