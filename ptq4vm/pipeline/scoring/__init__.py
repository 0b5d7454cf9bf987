"""Scoring of finished fits and of exported models, and the cache of scores."""
