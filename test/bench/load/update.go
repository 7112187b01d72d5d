package load

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// updates performs kube-apiserver's updates on a fixed set of keys. Each key has a single writer.
type updates struct {
	keys    keyspace
	values  *Values
	size    int // of a value
	writers int // the number of writers; it must divide the number of keys
	names   []string
	revs    []int64
	times   []int
}

func newUpdates(v *Values, count, writers int) *updates {
	return newUpdatesOf(v, writes{keys: pods, size: valueSize, clients: writers}, count)
}

// newUpdatesOf returns the updates of the first count keys of ws.
func newUpdatesOf(v *Values, ws writes, count int) *updates {
	u := &updates{keys: ws.keys, values: v, size: ws.size, writers: ws.clients, revs: make([]int64, count), times: make([]int, count)}
	for i := range count {
		u.names = append(u.names, u.keys.key(i))
	}
	return u
}

// eachOnce returns a plan that performs exactly one operation on each key.
func (u *updates) eachOnce() plan { return plan{clients: u.writers, ops: len(u.names) / u.writers} }

func (u *updates) createAll(ctx context.Context, r *Run, n *node) error {
	_, err := r.drive(ctx, n, u.eachOnce(), func(ctx context.Context, w *worker) error {
		i := w.done*u.writers + w.id
		rev, err := createKey(ctx, w.client, u.names[i], u.values.at(i, 0, u.size))
		u.revs[i] = rev
		return err
	})
	return err
}

// readRevisions takes the keys' revisions from a store that has the keys already. It returns the store's revision.
func (u *updates) readRevisions(ctx context.Context, c *clientv3.Client) (int64, error) {
	resp, err := c.Get(ctx, u.keys.prefix(), clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return 0, fmt.Errorf("list the keys to update: %w", err)
	}
	if len(resp.Kvs) != len(u.names) {
		return 0, fmt.Errorf("%w: %d keys, want %d", ErrWrong, len(resp.Kvs), len(u.names))
	}
	for _, kv := range resp.Kvs {
		i := indexOf(kv.Key)
		if i < 0 || i >= len(u.revs) {
			return 0, fmt.Errorf("%w: %s was never written", ErrWrong, kv.Key)
		}
		u.revs[i] = kv.ModRevision
	}
	return resp.Header.Revision, nil
}

// update runs kube-apiserver's update transaction. The compare must succeed, because no other client writes the key.
func (u *updates) update(ctx context.Context, w *worker) error {
	i := w.done%(len(u.names)/u.writers)*u.writers + w.id
	u.times[i]++
	resp, err := w.client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(u.names[i]), "=", u.revs[i])).
		Then(clientv3.OpPut(u.names[i], u.values.at(i, u.times[i], u.size))).
		Else(clientv3.OpGet(u.names[i])).
		Commit()
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return fmt.Errorf("%w: the update of %s at revision %d was refused", ErrWrong, u.names[i], u.revs[i])
	}
	u.revs[i] = resp.Header.Revision
	return w.wrote(i, resp.Header.Revision)
}

// verify checks on every server that each key has the revision of its last acknowledged write. It also checks a sample of the values.
func (u *updates) verify(ctx context.Context, n *node) error {
	for at := range n.procs {
		c := n.first(at).Client
		resp, err := c.Get(ctx, u.keys.prefix(), clientv3.WithPrefix(), clientv3.WithKeysOnly())
		if err != nil {
			return fmt.Errorf("list what was updated: %w", err)
		}
		if len(resp.Kvs) != len(u.names) {
			return fmt.Errorf("%w: %d keys, want %d", ErrWrong, len(resp.Kvs), len(u.names))
		}
		for _, kv := range resp.Kvs {
			if i := indexOf(kv.Key); i < 0 || i >= len(u.revs) || kv.ModRevision != u.revs[i] {
				return fmt.Errorf("%w: %s is at revision %d after its last write", ErrWrong, kv.Key, kv.ModRevision)
			}
		}
		for i := 0; i < len(u.names); i += max(1, len(u.names)/64) {
			if err := checkValue(ctx, c, u.names[i], u.values.at(i, u.times[i], u.size)); err != nil {
				return err
			}
		}
	}
	return nil
}
