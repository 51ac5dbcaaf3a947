"""What `Recommender` does beyond single requests: evaluation, and samples for a ranker."""
