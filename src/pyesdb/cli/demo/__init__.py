"""`pyesdb demo`: flights out of New York as events, with every result checked. See DESIGN.md."""
