// Package sqlite replaces kine's package of the same name. It has only what a program needs to write an endpoint.
package sqlite

// DefaultParams is the query that kine appends to the path of its default file. Keelson accepts these parameters, and ignores them.
var DefaultParams = "_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared"
