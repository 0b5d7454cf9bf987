"""Clip sources: videos, image folders, composites, and the built-in and public clips."""
