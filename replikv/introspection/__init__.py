"""Reads the annotations and fields of an application's classes, and converts values to and from the fields' types.

Live settings and typed maps share this package.
"""
