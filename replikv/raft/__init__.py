"""A sans-I/O Raft core: the caller feeds it input, and gets back data that describes what to persist, send and apply.

The core has no clock, random source or logging of its own, and depends only on the standard library. "Thesis" refers
to Ongaro's "Consensus: Bridging Theory and Practice" (2014), and "paper" to "In Search of an Understandable Consensus
Algorithm" (2014).
"""
