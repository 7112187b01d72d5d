package load

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	deleteKeys    = 50_000
	deleteClients = 100
	deleteProfile = 2 * time.Second // the length of the CPU profile: about as long as the deletes take
)

// deletes creates keys and measures how fast they are deleted.
func deletes(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	u := newUpdates(r.Values, r.number(deleteKeys/deleteClients, 10)*deleteClients, deleteClients)
	if err := u.createAll(ctx, r, n); err != nil {
		return nil, err
	}
	profiled := r.profile(ctx, n, plan{measure: r.time(deleteProfile)})
	out, err := u.deleteAll(ctx, r, n)
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	return Figures{"delete-100.rate": out.rate(), "delete-100.p99": out.p99()}, nil
}

// deleteAll deletes each key in a separate transaction, and checks that no key is left.
func (u *updates) deleteAll(ctx context.Context, r *Run, n *node) (*outcome, error) {
	out, err := r.drive(ctx, n, u.eachOnce(), u.delete)
	if err != nil {
		return nil, err
	}
	resp, err := n.conns[0].Get(ctx, u.keys.prefix(), clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return nil, fmt.Errorf("count the keys after the deletes: %w", err)
	}
	if resp.Count != 0 {
		return nil, fmt.Errorf("%w: %d keys are left after all were deleted", ErrWrong, resp.Count)
	}
	return out, nil
}

// delete runs kube-apiserver's transaction: delete the key if it is still at the revision that the client knows.
func (u *updates) delete(ctx context.Context, w *worker) error {
	i := w.done*u.writers + w.id
	resp, err := w.client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(u.names[i]), "=", u.revs[i])).
		Then(clientv3.OpDelete(u.names[i])).
		Else(clientv3.OpGet(u.names[i])).
		Commit()
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return fmt.Errorf("%w: the delete of %s at revision %d was refused", ErrWrong, u.names[i], u.revs[i])
	}
	return w.wrote(i, resp.Header.Revision)
}
