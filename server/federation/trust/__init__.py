"""The exchange of mesh trust bundles between linked sites, and of the confirmations that a root rotation waits for."""
