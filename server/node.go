package server

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// Host describes the program that a server runs in. It holds the settings that have no etcd flag. Only Logger is required.
//
// Other programs should use package embed, which builds the Host for them.
type Host struct {
	Logger *slog.Logger
	// OwnsProcess lets the server tune the garbage collector, return memory to the system, report the metrics of the process,
	// and talk to systemd.
	OwnsProcess bool
	// OpenBucket opens the S3 bucket for backups or for --witness. Set it to the function BackupTarget. If it is nil, buckets are refused,
	// and the program need not link the S3 code.
	OpenBucket func(config.Options, func(string) string) (backup.Target, error)
	// AdvertiseBound makes the server advertise the addresses that its client sockets are bound to. So a listen URL may have port 0.
	AdvertiseBound bool
	// SocketMode is the file mode of the Unix sockets for clients. By default, the umask determines the mode.
	SocketMode fs.FileMode
	// StopTimeout is how long open requests may delay a stop. Default: the timeout of a request.
	StopTimeout time.Duration
	// Version is the version of etcd that Status reports. Default: config.EtcdVersion.
	Version string
	// MinRevisions is the minimum number of revisions that an automatic compaction keeps.
	MinRevisions int64
	// Postgres configures the connections to Postgres. The server overwrites the fields URL, Name, PasswordFile and Logger.
	Postgres postgres.Options
	// NextStart tests the systemd service that runs the server. Only the keelson binary sets it.
	NextStart condition.Proof
}

// Node is one server: a store on a log, and the API in front of the store.
type Node struct {
	process atomic.Pointer[process.Process]
}

// Open opens the log, loads the store and binds the sockets. It waits a while if another server still holds the directory or a port.
// With --peers it also waits until the server is a member. Call Run to serve. The caller must call Close.
func Open(ctx context.Context, opts config.Options, logger *slog.Logger) (*Node, error) {
	return OpenIn(ctx, opts, Host{Logger: logger, OwnsProcess: true, OpenBucket: BackupTarget})
}

// OpenIn is like Open, for a server embedded in the program that host describes.
func OpenIn(ctx context.Context, opts config.Options, host Host) (*Node, error) {
	p, err := process.Open(ctx, opts, process.Host{
		Logger: host.Logger, OwnsProcess: host.OwnsProcess, OpenS3: host.s3Opener(opts), AdvertiseBound: host.AdvertiseBound,
		SocketMode: host.SocketMode, StopTimeout: host.StopTimeout, Version: host.Version, MinRevisions: host.MinRevisions, Database: host.Postgres,
		NextStart: host.NextStart,
	})
	if err != nil {
		return nil, err
	}
	n := new(Node)
	n.process.Store(p)
	return n, nil
}

// s3Opener converts OpenBucket, which finds the bucket to open in the options for backups.
func (h Host) s3Opener(o config.Options) destination.Opener {
	return func(d destination.Destination) (backup.Target, error) {
		if h.OpenBucket == nil {
			return nil, errors.New("this binary cannot reach a bucket: give a directory, or set Host.OpenBucket to server.BackupTarget")
		}
		at := o
		at.SetBackupDestination(d)
		at.SetS3Settings(d.Access().S3)
		return h.OpenBucket(at, d.Access().Getenv)
	}
}

// Run serves until ctx ends, this member is removed from its cluster, or serving fails. In the first two cases it stops gracefully.
//
// With --peers a removed member does not stop. It waits, and joins again when it is wanted. Ready and Metrics then return new values.
// They do so too after a loss of writes on Postgres is settled.
func (n *Node) Run(ctx context.Context) error {
	for p := n.process.Load(); ; n.process.Store(p) {
		var err error
		if p, err = p.Next(ctx, p.Run(ctx)); p == nil {
			return err
		}
	}
}

// NotUploaded returns an error if the continuous backup may lack writes, because its last upload has failed. Run must have returned.
func (n *Node) NotUploaded() error { return n.process.Load().Backups().NotUploaded() }

// Close closes the sockets and the log. Run must have returned.
func (n *Node) Close() error { return n.process.Load().Close() }

// Ready returns a channel that is closed when Run starts serving clients.
func (n *Node) Ready() <-chan struct{} { return n.process.Load().Store().Ready() }

// ClientURLs returns the URLs that the server advertises to clients.
func (n *Node) ClientURLs() []string { return n.process.Load().ClientURLs() }

// Metrics returns the server's metrics. Call it once the server is ready, because a start that loses its database begins with new ones.
func (n *Node) Metrics() prometheus.Collector { return n.process.Load().Metrics() }

// Alarms implements httpapi.Health. It lists a CORRUPT alarm only if the alarm applies to this server.
func (n *Node) Alarms() []pb.AlarmType { return n.process.Load().Store().Alarms() }

// HasLeader implements httpapi.Health.
func (n *Node) HasLeader() bool { return n.process.Load().Store().HasLeader() }

// IsLearner implements httpapi.Health.
func (n *Node) IsLearner() bool { return n.process.Load().Store().IsLearner() }

// LinearizableRead implements httpapi.Health. It also waits until this server's client URLs are published.
func (n *Node) LinearizableRead(ctx context.Context) error {
	return n.process.Load().Store().LinearizableRead(ctx)
}

// SerializableRead implements httpapi.Health. It ignores the failures that a restart does not fix.
func (n *Node) SerializableRead(ctx context.Context) error {
	return n.process.Load().Store().SerializableRead(ctx)
}

// BackupTarget opens the backup directory or bucket. If the target is a directory, BackupTarget checks that it is writable.
func BackupTarget(o config.Options, getenv func(string) string) (backup.Target, error) {
	d := o.BackupDestination().WithGetenv(getenv)
	if d.IsS3() { // the program need not have registered the scheme
		return backup.OpenS3(d.S3Options())
	}
	return d.Create()
}

// BackupS3 returns the options of the backup bucket. A nil getenv means the environment of the process.
func BackupS3(o config.Options, getenv func(string) string) backup.S3Options {
	return destination.S3(o.BackupS3Bucket, o.BackupS3Prefix).With(o.BucketAccess()).WithGetenv(getenv).S3Options()
}
