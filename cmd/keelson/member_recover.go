package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/selfmanage"
)

const memberRecoverUsage = `Usage:

  keelson member recover [--data-dir DIR] [--accept-loss]

Restart a cluster that runs with --peers from one member, after it has lost its majority for good. Run the command beside
the running member with the newest data. The members' logs name that member. In Kubernetes:

  kubectl exec POD -- keelson member recover

The member refuses if the cluster can still elect a leader, or if another member that answers has newer data. Otherwise it
becomes the only member, and the other servers join it. Writes that only the lost members had are gone. If those
members return with their data, they stop serving as soon as they reach this one.

Without --accept-loss the member also refuses if a backup has newer data, if the backup cannot be read, or if the member
is superseded. It then says how to go on from the newer data.

The command needs the right to write the data directory, and no password.

`

// memberOrder has the flags of a command that gives an order through the data directory.
type memberOrder struct {
	dataDir string
	timeout time.Duration
}

func (o *memberOrder) define(f *flags) {
	o.timeout = 30 * time.Second
	f.server("--data-dir DIR", "the running member's data directory; ETCD_DATA_DIR if not given", &o.dataDir)
	f.own("--timeout DURATION", "how long to wait for the member's answer; 30s if not given", &o.timeout)
}

// give returns nil if the server has accepted the order. The error wraps selfmanage.ErrNoServer if nobody has taken it in time.
func (o *memberOrder) give(ctx context.Context, order selfmanage.Order) error {
	switch {
	case o.dataDir == "":
		return usageError("give the member's data directory, with --data-dir or ETCD_DATA_DIR")
	case o.timeout <= 0:
		return usageError("--timeout must be more than 0")
	}
	bounded, cancel := context.WithTimeout(ctx, o.timeout)
	defer cancel()
	switch err := order.Give(bounded, o.dataDir); {
	case errors.Is(err, selfmanage.ErrNoServer) && ctx.Err() != nil:
		return errors.New("interrupted: the order is withdrawn, and nothing has changed")
	case errors.Is(err, selfmanage.ErrNoServer):
		return fmt.Errorf("%s: %w, so nothing has changed", printable(o.dataDir), err)
	case err != nil:
		return errors.New(escapeControls(err.Error()))
	}
	return nil
}

func (p *program) memberRecover(ctx context.Context, args []string) error {
	var o memberOrder
	var acceptLoss bool
	f := p.flags(memberRecoverUsage)
	o.define(f)
	f.own("--accept-loss", "recover although a backup or another history has writes that this member lacks", &acceptLoss)
	if err := f.parseAlone(args); err != nil {
		return err
	}
	order := selfmanage.Recover
	if acceptLoss {
		order = selfmanage.RecoverWithLoss
	}
	switch err := o.give(ctx, order); {
	case errors.Is(err, selfmanage.ErrNoServer):
		return fmt.Errorf("%w.\nIf the member is stopped, or runs without --peers, start it once with --force-new-cluster instead.\n"+
			"A server without data cannot recover: use the member with the newest data, or restore a backup", err)
	case err != nil:
		return err
	}
	_, err := fmt.Fprint(p.stdout, "the member has accepted. It now restarts within its process as the only member, and raises the revision by 1,000,000,000.\n"+
		"The other wanted servers then join by themselves. Follow that in its log, or with keelson member list\n")
	return err
}
