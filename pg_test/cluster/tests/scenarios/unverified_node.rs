//! A node whose repair is not verified yet votes and acknowledges WAL, but serves nothing else.
