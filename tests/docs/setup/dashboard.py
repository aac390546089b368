"""Placeholders for docs/dashboard.md."""

from fastapi import FastAPI

app = FastAPI()
