"""`pyesdb demo`: flights out of New York as events, with every figure checked. See DESIGN.md."""
