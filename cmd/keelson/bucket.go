package main

import (
	"context"
	"fmt"
	"io"
	"sync"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
)

// patience lets the reads of a command outlast an outage of the bucket, and prints what they wait for.
type patience struct {
	program *program
	mu      sync.Mutex // for the output
	reasons reminder.Reminder
}

func (p *patience) with(ctx context.Context) context.Context {
	return backup.WithWarnings(backup.WithPatience(ctx), func(err error) {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.reasons.Due(err.Error()) {
			fmt.Fprintln(p.program.stderr, "keelson: warning:", escapeControls(err.Error()))
		}
	})
}

// patientBucket adds patience to each read. The reads of keelson at have the contexts of its clients.
type patientBucket struct {
	*backup.S3
	patience
}

func (p *program) openBucket(o config.Options) (*patientBucket, error) {
	bucket, err := backup.OpenS3(server.BackupS3(o, p.getenv))
	return &patientBucket{bucket, patience{program: p}}, err
}

func (b *patientBucket) List(ctx context.Context) ([]backup.Backup, error) {
	return b.S3.List(b.with(ctx))
}

func (b *patientBucket) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	return b.S3.Open(b.with(ctx), name)
}

func (b *patientBucket) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	return b.S3.ReadObject(b.with(ctx), name, offset, length)
}

func (b *patientBucket) ScanObjects(ctx context.Context, prefix string, begin func() func(string, int64) string) error {
	return b.S3.ScanObjects(b.with(ctx), prefix, begin)
}
