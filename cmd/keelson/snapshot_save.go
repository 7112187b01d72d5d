package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/migrate"
)

const saveUsage = `Usage:

  keelson snapshot save FILE [flags]

Save a snapshot of a running Keelson or etcd. The file is called FILE.part until it is complete and its sha256 is right. A
second save to the same FILE at the same time is refused.

If FILE is -, the snapshot goes to standard output. It is first checked in TMPDIR, in a file that has no name.

A server that lags behind its cluster is refused, and so is one that cannot tell. --lost-quorum saves what it has.

The other flags are etcdctl's, and so are their variables: ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on.

`

// saveCommand implements "keelson snapshot save".
type saveCommand struct {
	file       string
	client     clientOptions
	timeout    time.Duration // for the whole command; 0 means no limit
	lostQuorum bool          // accept a server that may lag behind its cluster
}

func (p *program) snapshotSave(ctx context.Context, args []string) error {
	c, err := p.parseSave(args)
	if err != nil {
		return err
	}
	if c.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.timeout)
		defer cancel()
	}
	s, err := c.run(ctx, p)
	if err != nil {
		// Detect a timeout by the clock, not by ctx.Err. The server has the same deadline, and may end the stream before ctx.Err is set.
		if end, ok := ctx.Deadline(); ok && !time.Now().Before(end) {
			err = fmt.Errorf("--command-timeout has passed: %w", err)
		}
		return err
	}
	if c.file == standardOutput {
		return nil
	}
	fmt.Fprintf(p.stdout, "Snapshot saved at %s\n", c.file)
	if s.Version != "" {
		fmt.Fprintf(p.stdout, "Server version %s\n", s.Version)
	}
	return nil
}

func (c *saveCommand) run(ctx context.Context, p *program) (etcdclient.Snapshot, error) {
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return etcdclient.Snapshot{}, err
	}
	defer conn.Close()
	bar := newProgressLine(p.stderr)
	defer bar.clear()
	to := saveOptions{path: c.file, lostQuorum: c.lostQuorum, bar: bar}
	if c.file == standardOutput {
		return saveToStream(ctx, conn, p.stdout, to)
	}
	return save(ctx, conn, to)
}

func (p *program) parseSave(args []string) (*saveCommand, error) {
	c := &saveCommand{client: clientOptions{singleEndpoint: true}}
	f := p.flags(saveUsage)
	f.client("--command-timeout DURATION", "how long the command may take; no limit if not given", &c.timeout)
	f.own("--lost-quorum", lostQuorumHelp, &c.lostQuorum)
	c.client.define(f)
	var err error
	c.file, err = f.parseFile(args)
	if err != nil {
		return nil, err
	}
	if c.file == standardOutput && isTerminal(p.stdout) {
		return nil, usageError("standard output is a terminal: redirect it to a file, and give no -t to kubectl exec")
	}
	if all := strings.Split(c.client.endpoints, ","); len(all) > 1 {
		return nil, usageError("snapshot must be requested to one selected node, not multiple %v", all)
	}
	return c, nil
}

const lostQuorumHelp = "save what the server has, although it lags or has no leader"

type saveOptions struct {
	path       string
	lostQuorum bool // accept a server that may lag behind its cluster
	bar        *progressLine
}

// standardOutput is the FILE that stands for standard output.
const standardOutput = "-"

// partSuffix marks a file that is still being downloaded.
const partSuffix = ".part"

// save downloads a snapshot. The file gets its final name only after it is verified and synced.
func save(ctx context.Context, conn *grpc.ClientConn, to saveOptions) (s etcdclient.Snapshot, err error) {
	unfinished := to.path + partSuffix
	file, err := createPart(unfinished)
	if err != nil {
		return s, err
	}
	// Closing the file releases its lock. So the code below must rename or remove the file before closing it.
	s, err = downloadSnapshot(ctx, conn, file, to)
	if err == nil {
		err = file.Sync()
	}
	if err == nil {
		err = os.Rename(unfinished, to.path)
	}
	if err != nil {
		return etcdclient.Snapshot{}, errors.Join(err, os.Remove(unfinished), file.Close())
	}
	if err := file.Close(); err != nil {
		return etcdclient.Snapshot{}, err
	}
	return s, syncdir.Sync(filepath.Dir(to.path))
}

// saveToStream is like save, but writes to w. It writes nothing before the snapshot is verified, because a pipeline may ignore the
// exit code.
func saveToStream(ctx context.Context, conn *grpc.ClientConn, w io.Writer, to saveOptions) (s etcdclient.Snapshot, err error) {
	file, err := os.CreateTemp("", "keelson-snapshot-")
	if err != nil {
		return s, fmt.Errorf("set TMPDIR to a directory with room for the snapshot: %w", err)
	}
	defer file.Close()
	if err := os.Remove(file.Name()); err != nil {
		return s, err
	}
	if s, err = downloadSnapshot(ctx, conn, file, to); err != nil {
		return s, err
	}
	// A write to a full pipe cannot be interrupted, and must not keep the command from ending.
	copied := make(chan error, 1)
	go func() {
		_, err := io.Copy(w, io.NewSectionReader(file, 0, math.MaxInt64))
		copied <- err
	}()
	select {
	case err := <-copied:
		return s, err
	case <-ctx.Done():
		return s, ctx.Err()
	}
}

// downloadSnapshot fills and verifies the file.
// Unless to.lostQuorum is set, it fails if the snapshot lacks a write that the cluster acknowledged before the call.
func downloadSnapshot(ctx context.Context, conn *grpc.ClientConn, file *os.File, to saveOptions) (s etcdclient.Snapshot, err error) {
	var acknowledged int64
	if !to.lostQuorum {
		if acknowledged, err = migrate.Acknowledged(ctx, conn); err != nil {
			return s, err
		}
	}
	to.bar.set("waiting for the server to make the snapshot")
	show := to.bar.meter(formatBytes)
	s, err = etcdclient.Download(ctx, conn, file, func(done, total int64) { show("saving", done, total) })
	if err != nil {
		err = plainError(err)
	} else if !to.lostQuorum {
		err = checkRevision(file, acknowledged)
	}
	return s, err
}

// checkRevision returns an error if the snapshot's revision is below the revision that the cluster has acknowledged.
// It does not check the sha256, because the download has already done that.
func checkRevision(file *os.File, acknowledged int64) error {
	f, err := etcdfile.FromFile(file, etcdfile.Options{SkipHash: true})
	if err != nil {
		return err
	}
	return migrate.CheckRevision(f.Meta().Revision, acknowledged)
}

var errSaving = errors.New("another snapshot is being saved to the same file")

// createPart creates and locks the temporary file. It reuses a file that a killed process left behind.
func createPart(path string) (*os.File, error) {
	for {
		file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
		if err != nil {
			return nil, err
		}
		hasName, err := lockPart(file)
		if err == nil && hasName {
			if err = file.Truncate(0); err == nil {
				return file, nil
			}
		}
		if err = errors.Join(err, file.Close()); err != nil {
			return nil, err
		}
	}
}

// lockPart locks the file and reports whether it is still at its path. The previous lock holder may have renamed or removed the file.
func lockPart(file *os.File) (hasName bool, err error) {
	switch err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); {
	case errors.Is(err, syscall.EWOULDBLOCK):
		return false, fmt.Errorf("%s: %w", file.Name(), errSaving)
	case err != nil:
		return false, fmt.Errorf("lock %s: %w", file.Name(), err)
	}
	mine, err := file.Stat()
	if err != nil {
		return false, err
	}
	named, err := os.Stat(file.Name())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil && os.SameFile(mine, named), err
}
