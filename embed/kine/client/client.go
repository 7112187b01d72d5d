// Package client replaces kine's package of the same name: a small client for any etcd endpoint.
package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/embed/kine/endpoint"
)

// Value is a key with its value, and the revision of its last change.
type Value struct {
	Key, Data []byte
	Modified  int64
}

// ErrNotFound means that a key does not exist. This package uses kine's error messages, because callers compare the text.
var ErrNotFound = errors.New("etcdwrapper: key not found")

// Client reads and writes keys.
type Client interface {
	// List returns the keys that have the given prefix, at revision rev. Revision 0 is the current one.
	List(ctx context.Context, key string, rev int) ([]Value, error)
	Get(ctx context.Context, key string) (Value, error)
	// Put changes an existing key. As in kine, Put returns ErrNotFound for a missing key.
	Put(ctx context.Context, key string, value []byte) error
	// Create fails if the key exists.
	Create(ctx context.Context, key string, value []byte) error
	// Update and Delete succeed only if the key was last changed at the given revision.
	Update(ctx context.Context, key string, revision int64, value []byte) error
	Delete(ctx context.Context, key string, revision int64) error
	// Compact removes the history before the given revision, and returns the current revision.
	Compact(ctx context.Context, revision int64) (int64, error)
	Close() error
}

// New returns a client that connects to config.Endpoints.
func New(config endpoint.ETCDConfig) (Client, error) {
	tls, err := config.TLSConfig.ClientConfig()
	if err != nil {
		return nil, err
	}
	etcd, err := clientv3.New(clientv3.Config{Endpoints: config.Endpoints, TLS: tls, DialTimeout: 5 * time.Second})
	if err != nil {
		return nil, err
	}
	return client{etcd}, nil
}

type client struct{ etcd *clientv3.Client }

func (c client) List(ctx context.Context, key string, rev int) ([]Value, error) {
	return c.read(ctx, key, clientv3.WithPrefix(), clientv3.WithRev(int64(rev)))
}

func (c client) Get(ctx context.Context, key string) (Value, error) {
	values, err := c.read(ctx, key)
	if len(values) == 0 {
		return Value{}, cmp.Or(err, ErrNotFound)
	}
	return values[0], nil
}

func (c client) read(ctx context.Context, key string, opts ...clientv3.OpOption) (values []Value, err error) {
	resp, err := c.etcd.Get(ctx, key, opts...)
	if err != nil {
		return nil, err
	}
	for _, kv := range resp.Kvs {
		values = append(values, Value{kv.Key, kv.Value, kv.ModRevision})
	}
	return values, nil
}

func (c client) Put(ctx context.Context, key string, value []byte) error {
	old, err := c.Get(ctx, key)
	if err != nil {
		return err
	}
	return c.Update(ctx, key, old.Modified, value)
}

func (c client) Create(ctx context.Context, key string, value []byte) error {
	return commit(c.ifAt(ctx, key, 0).Then(clientv3.OpPut(key, string(value))), errors.New("key exists"))
}

func (c client) Update(ctx context.Context, key string, revision int64, value []byte) error {
	return c.change(ctx, revision, clientv3.OpPut(key, string(value)))
}

func (c client) Delete(ctx context.Context, key string, revision int64) error {
	return c.change(ctx, revision, clientv3.OpDelete(key))
}

// change runs op if the key was last changed at the given revision.
// The transaction has an Else branch only because kine's server requires one.
func (c client) change(ctx context.Context, revision int64, op clientv3.Op) error {
	key := string(op.KeyBytes())
	return commit(c.ifAt(ctx, key, revision).Then(op).Else(clientv3.OpGet(key)), fmt.Errorf("revision %d doesnt match", revision))
}

func (c client) ifAt(ctx context.Context, key string, revision int64) clientv3.Txn {
	return c.etcd.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision))
}

func commit(txn clientv3.Txn, conflict error) error {
	resp, err := txn.Commit()
	if err == nil && !resp.Succeeded {
		return conflict
	}
	return err
}

func (c client) Compact(ctx context.Context, revision int64) (int64, error) {
	resp, err := c.etcd.Compact(ctx, revision)
	if err != nil {
		return 0, err
	}
	return resp.Header.GetRevision(), nil
}

func (c client) Close() error { return c.etcd.Close() }
