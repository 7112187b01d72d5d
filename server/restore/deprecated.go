package restore

import "errors"

// ErrAuth said that a snapshot has authentication enabled.
//
// Deprecated: no function returns this error. Such snapshots are now restored with authentication enabled.
var ErrAuth = errors.New("the snapshot has authentication enabled")

// Stand is the former name of Summary.
//
// Deprecated: use Summary.
type Stand = Summary
