//! Rows that arrive by subscription are as durable as any commit.
