"""The read path: read connections, plans of selectors, pages of events, and single queries."""
