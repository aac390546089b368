"""The configuration of the Django project."""
