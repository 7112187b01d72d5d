package load

import (
	_ "unsafe" // for go:linkname

	_ "go.etcd.io/etcd/client/v3"
)

// never is a channel that etcd's client never closes. A server's lock service waits for it. It belongs to no bubble, so that wait would
// stop simulated time. A nil channel means the same.
//
//go:linkname never go.etcd.io/etcd/client/v3.valCtxCh
var never chan struct{}

func init() { never = nil }
