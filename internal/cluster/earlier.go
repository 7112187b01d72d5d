package cluster

import (
	"context"
	"fmt"
	"path/filepath"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/start"
)

// This file is for a server that has founded an empty store alone. It may be the first member of a cluster, and have lost its data while
// the others were down. Its flags then give it the old IDs, and only a call of those members reveals the mistake.

const (
	foundedText = "This server has begun its store empty. It stops serving if a member of an earlier store with the same cluster ID calls it.\n"
	calledText  = "A member of an earlier store has called this server. The server does not serve while this file exists.\n"
)

// NoteCall carries out start.NoteCall.
func NoteCall(dataDir string) error {
	path := datadir.Called.In(dataDir)
	if err := syncdir.MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return datadir.WriteFile(path, []byte(calledText))
}

// watchForEarlier listens on the peer port of such a server, until peerPort.bind takes the port over. It refuses all calls, because
// the port may lack the authentication of the client port. A restored store does not listen: it is meant to replace the earlier one.
func (c *Cluster) watchForEarlier(ctx context.Context) error {
	if founded, err := datadir.Exists(datadir.Founded.In(c.flags.DataDir)); !founded || !c.flags.HasPeerPort {
		return err
	}
	var noted atomic.Bool
	giveWay := func(cluster uint64) {
		if cluster != c.Self().Cluster || noted.Swap(true) { // a stray peer of another cluster must not stop this one
			return
		}
		var why error = &start.Transition{To: start.Beginning, Why: "a member of an earlier store calls this server"}
		if err := NoteCall(c.flags.DataDir); err != nil {
			why = fmt.Errorf("%v, so this member must not serve: %w", why, err)
		}
		c.end(why)
	}
	refusal := status.Error(codes.Unavailable, c.flags.Name+" is the only member of its cluster")
	w, err := openWaiter(context.WithoutCancel(ctx), Options{Listen: c.port.listen, Logger: c.logger}, &Waiter{called: giveWay}, refusal)
	if err != nil {
		c.logger.Warn("the peer port cannot be opened, so calls of an earlier cluster would go unnoticed", "error", err)
		return nil
	}
	c.port.unwatch = w.Close
	return nil
}
