package process

import (
	"io/fs"
	"log/slog"
	"net"
	"os"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/server/config"
)

// Host describes the program that a server runs in. It holds the settings that have no etcd flag. Only Logger is required.
//
// Package server exports this type, so its fields must stay.
type Host struct {
	Logger *slog.Logger
	// OwnsProcess lets the server tune the garbage collector, return memory to the system, report the metrics of the process,
	// and talk to systemd.
	OwnsProcess bool
	// OpenBucket opens the S3 bucket for backups. Set it to server.BackupTarget. If it is nil, backups to S3 are refused,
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
