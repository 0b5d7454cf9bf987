"""Graph passes that make an exported model faster or smaller."""
