//! bihactl signals only a server that runs on the directory in question.
