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

// Host describes the program that a server runs in. It has the fields of server.Host, which explains them.
type Host struct {
	Logger         *slog.Logger
	OwnsProcess    bool
	OpenBucket     func(config.Options, func(string) string) (backup.Target, error)
	AdvertiseBound bool
	SocketMode     fs.FileMode
	StopTimeout    time.Duration
	Version        string
	MinRevisions   int64
	Postgres       postgres.Options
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
