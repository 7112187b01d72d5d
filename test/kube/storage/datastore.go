package storage

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
)

// Datastore is a named store in a database. The zero value means that a server uses its data directory.
type Datastore struct{ URL, Name string }

// flags returns the server flags that select d.
func (d Datastore) flags() []string {
	if d.URL == "" {
		return nil
	}
	return []string{"--datastore=" + d.URL, "--datastore-name=" + d.Name}
}

// database is the PostgreSQL server that all tests in this process share.
var database struct {
	sync.Mutex
	url   string
	names int
	stdin any // keeps the pipe open: the server stops when its stdin is closed
}

// Postgres returns a new, empty datastore. The first call starts a PostgreSQL server, which exits with this process.
func Postgres(ctx context.Context) (Datastore, error) {
	database.Lock()
	defer database.Unlock()
	if database.url == "" {
		if err := startPostgres(ctx); err != nil {
			return Datastore{}, fmt.Errorf("start PostgreSQL: %w", err)
		}
	}
	database.names++
	return Datastore{database.url, fmt.Sprintf("test_%d", database.names)}, nil
}

// startPostgres runs the command test/pg/cmd/pg. That command stops when its stdin is closed, which happens when this process exits.
func startPostgres(ctx context.Context) error {
	dir, err := BinDir()
	if err != nil {
		return err
	}
	cmd := exec.Command(filepath.Join(dir, "pg"))
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, func() { _ = stdin.Close() })
	line, err := bufio.NewReader(stdout).ReadString('\n')
	if err != nil || !stop() {
		return errors.Join(err, ctx.Err(), cmd.Wait())
	}
	database.url, database.stdin = strings.TrimSpace(line), stdin
	return nil
}

// fromEnvironment returns the default datastore, which STORAGE_DATASTORE selects.
func fromEnvironment(ctx context.Context) (Datastore, error) {
	switch where := os.Getenv("STORAGE_DATASTORE"); where {
	case "", "sqlite":
		return Datastore{}, nil
	case "postgres":
		return Postgres(ctx)
	default:
		return Datastore{}, fmt.Errorf("STORAGE_DATASTORE=%s is neither sqlite nor postgres", where)
	}
}
