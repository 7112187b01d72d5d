package server

import "github.com/keelson-io/keelson/sqllog/mvcc"

// OfRaft is the former name of MayBeStale.
//
// Deprecated: use MayBeStale.
func OfRaft(log Datastore, ix *mvcc.Index) bool { return MayBeStale(log, ix) }
