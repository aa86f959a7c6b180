"""The interface of pure state machines, and the event loop and thread that run one over a transport."""
