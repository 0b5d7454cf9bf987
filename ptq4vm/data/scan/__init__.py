"""Scanning of a user's folder: which files are videos, photographs, mattes or backgrounds."""
