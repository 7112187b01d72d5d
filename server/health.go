package server

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/sqllog"
)

// Alarms implements httpapi.Health. It lists a CORRUPT alarm only if the alarm applies to this server.
func (n *Node) Alarms() []pb.AlarmType {
	var types []pb.AlarmType
	ix := n.store.Index()
	for _, a := range ix.Alarms() {
		if t := pb.AlarmType(a.Type); t != pb.AlarmType_CORRUPT || n.group.corrupt(ix) {
			types = append(types, t)
		}
	}
	return types
}

// HasLeader implements httpapi.Health.
func (n *Node) HasLeader() bool { return n.group.hasLeader() }

// IsLearner implements httpapi.Health.
func (n *Node) IsLearner() bool { return n.group.isLearner() }

// LinearizableRead implements httpapi.Health. It also waits until this server's client URLs are published.
// etcd makes every request wait for that.
func (n *Node) LinearizableRead(ctx context.Context) error {
	_, err := n.store.Linearizable(ctx)
	if err == nil {
		select {
		case <-n.ready:
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	if err == nil {
		err = n.healthy(ctx)
	}
	return explained(err)
}

// explained rewords err for operators. The server's log has the original error.
func explained(err error) error {
	if err == nil {
		return nil
	}
	return errors.New(etcdv3.Explain(err))
}

// SerializableRead implements httpapi.Health. It is the only check of /livez, and a failing /livez gets the server restarted.
// So this check ignores the failures that a restart does not fix:
//   - a full disk: reads still work, and a restart may fail
//   - any failure of a --datastore
//   - a deleted directory: only the running server still has the data
//   - a diverged log: an operator must decide how to continue
func (n *Node) SerializableRead(ctx context.Context) error {
	err := n.healthy(ctx)
	if errors.Is(err, drivers.ErrNoSpace) || errors.Is(err, drivers.ErrDiverged) || errors.Is(err, fs.ErrNotExist) || !n.hasFiles() {
		return nil
	}
	return explained(err)
}

// failure returns the error of the last storage operation, or nil.
func (n *Node) failure() error {
	if err := n.group.diskFailure(); err != nil {
		return err
	}
	return n.store.Failure()
}

// healthy returns the current storage error, or nil. Unlike Node.failure, which just returns the last recorded error, healthy also
// tests whether the storage still fails.
func (n *Node) healthy(ctx context.Context) error {
	if err := n.group.diskFailure(); err != nil {
		return err
	}
	err := n.store.Failure()
	if err == nil || errors.Is(err, sqllog.ErrTimeout) && !n.group.quorate() {
		return nil // a timeout without a quorum does not mean that this server's storage fails
	}
	return n.store.Probe(ctx)
}

type versions struct{}

// ClusterVersion implements httpapi.Versions. Like etcd, it returns the version with the patch number set to 0.
func (versions) ClusterVersion() string {
	v := config.EtcdVersion()
	return v[:strings.LastIndexByte(v, '.')] + ".0"
}

// StorageVersion implements httpapi.Versions.
func (versions) StorageVersion() string { return etcdv3.StorageVersion }

// notifySupervisor reports readiness to systemd, if systemd started the server.
func notifySupervisor(logger *slog.Logger) {
	path := os.Getenv("NOTIFY_SOCKET")
	if path == "" {
		return
	}
	conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: path, Net: "unixgram"})
	if err == nil {
		_, err = conn.Write([]byte("READY=1"))
		conn.Close()
	}
	if err != nil {
		logger.Warn("could not tell systemd that the server is ready", "error", err)
	}
}
