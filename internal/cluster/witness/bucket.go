package witness

import (
	"bytes"
	"context"
	"strings"
)

// BucketClient is the part of backup.S3 that a witness needs. It keeps the S3 client out of programs that open no bucket.
type BucketClient interface {
	CreateObject(ctx context.Context, name string, data []byte) error
	ReadSmallObject(ctx context.Context, name string, limit int64) ([]byte, error)
	ListObjects(ctx context.Context, prefix string, fn func(name string, size int64)) error
	String() string
}

// Bucket is a Backend in an S3 bucket.
type Bucket struct {
	client  BucketClient
	running calls // the client may outstay its context while it fetches credentials
}

// NewBucket returns the place that a client reaches. It sends no request.
func NewBucket(client BucketClient) *Bucket {
	return &Bucket{client: client, running: newCalls()}
}

// String implements Backend.
func (b *Bucket) String() string { return b.client.String() }

// Create implements Backend. It returns errors.ErrUnsupported if the server refuses conditional writes.
func (b *Bucket) Create(ctx context.Context, name string, data []byte) error {
	data = bytes.Clone(data)
	_, err := b.running.run(ctx, func() ([]byte, error) { return nil, b.client.CreateObject(ctx, name, data) })
	return err
}

// Read implements Backend.
func (b *Bucket) Read(ctx context.Context, name string) ([]byte, error) {
	return b.running.run(ctx, func() ([]byte, error) { return b.client.ReadSmallObject(ctx, name, MaxRecord) })
}

// List implements Backend.
func (b *Bucket) List(ctx context.Context, folder string) ([]string, error) {
	return b.running.list(ctx, func() (names []string, _ error) {
		err := b.client.ListObjects(ctx, folder, func(name string, _ int64) { names = append(names, strings.TrimPrefix(name, folder)) })
		return names, err
	})
}
