package server

import (
	"io/fs"
	"log/slog"
	"net"
	"os"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers/postgres"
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
	// OpenBucket opens the S3 bucket for backups. Set it to the function BackupTarget. If it is nil, backups to S3 are refused,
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
}

// Ready returns a channel that is closed when Run starts serving clients.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// ClientURLs returns the URLs that the server advertises to clients.
func (n *Node) ClientURLs() []string { return n.opts.AdvertiseClientURLs.Strings() }

// Metrics returns the server's metrics. They are complete when the server is ready.
func (n *Node) Metrics() prometheus.Collector { return n.metrics }

// finishSockets applies SocketMode and AdvertiseBound to the clients' listeners.
func (n *Node) finishSockets() error {
	var bound config.URLs
	for _, e := range n.endpoints {
		for _, l := range e.listeners {
			if a, ok := l.Addr().(*net.UnixAddr); ok && n.host.SocketMode != 0 && !strings.HasPrefix(a.Name, "@") {
				if err := os.Chmod(a.Name, n.host.SocketMode); err != nil {
					return err
				}
			}
			if e.grpc {
				bound = append(bound, l.URL())
			}
		}
	}
	if n.host.AdvertiseBound {
		n.opts.AdvertiseClientURLs = bound
	}
	return nil
}
