package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/human"
)

// MemberRecover is "keelson member recover".
var MemberRecover = &command.Command{
	Name:    "member recover",
	Summary: "Recover a cluster from one member, after a permanent loss of quorum.",
	Examples: [2]string{
		"keelson member recover --local --dry-run",
		"keelson member recover --data-dir /var/lib/keelson",
	},
	Usage: []string{"[--local | --data-dir DIR] [--accept-loss] [--dry-run] [--yes]"},
	Details: `The command is for a cluster that was set up with keelson init, with the Helm chart or with --peers.

Run the command on the machine of the member that has the newest data, while that member is running. The members' logs
say which member that is. In Kubernetes:

  kubectl exec POD -- keelson member recover

The member refuses if the cluster can still elect a leader, or if another reachable member has newer data. Otherwise it becomes
the only member, and the other servers join it. Writes that only the lost members had are gone. If the lost members come back with
their old data, they stop serving as soon as they reach the recovered member.

Without --accept-loss, the member also refuses if a backup has newer data, if the backup cannot be read, or if the member is
superseded (the cluster has continued with a history that diverges from this member's). It then says how to recover from the newer
data.

On a terminal, the command says what would be lost, and asks for confirmation. It needs write permission on the data directory. It
needs no password.`,
	Synonyms:  []string{"recover"},
	NewRunner: func() command.Runner { return new(memberRecoverCommand) },
}

// memberOrder has the flags of a command that gives an order through the data directory.
type memberOrder struct {
	dataDir string
	timeout time.Duration
	dryRun  bool
}

func (o *memberOrder) Define(f *command.Flags) {
	o.timeout = 30 * time.Second
	f.Server("--data-dir DIR", "the running member's data directory; KEELSON_DATA_DIR or ETCD_DATA_DIR if not given", &o.dataDir)
	resolve.DefineLocal(f)
	f.Own("--timeout DURATION", "how long to wait for the member's response; 30s if not given", &o.timeout)
	f.DryRun("check whether the member would agree, say what would be lost", &o.dryRun)
	f.Output(`the field "changed"`)
}

// preview prints the server's view and the effect of the order, or returns the server's refusal.
func (o *memberOrder) preview(ctx context.Context, p *command.Program, order datadir.Order, effect string) error {
	state, err := o.judge(ctx, p.Flags, order)
	if err != nil {
		return err
	}
	return p.Result(map[string]any{"changed": false, "state": state},
		fmt.Sprintf("The server says: %s.\n%s Nothing was changed.", human.Escape(state), effect))
}

// judge returns the server's view if it would obey the order.
func (o *memberOrder) judge(ctx context.Context, f *command.Flags, order datadir.Order) (state string, err error) {
	err = o.call(ctx, f, func(ctx context.Context, dataDir string) (err error) {
		state, err = order.Preview(ctx, dataDir)
		return err
	})
	return state, err
}

// call checks the flags, and runs ask within --timeout. The error wraps datadir.ErrNoServer if nobody has taken the order in time.
func (o *memberOrder) call(ctx context.Context, f *command.Flags, ask func(ctx context.Context, dataDir string) error) error {
	return resolve.For(f).InDataDir(o.dataDir, func(dataDir string) error { return o.callIn(ctx, dataDir, ask) })
}

func (o *memberOrder) callIn(ctx context.Context, dataDir string, ask func(ctx context.Context, dataDir string) error) error {
	switch {
	case dataDir == "":
		return command.UsageError("give the member's data directory, with --data-dir or ETCD_DATA_DIR. --local finds it")
	case o.timeout <= 0:
		return command.UsageError("--timeout must be more than 0")
	}
	bounded, cancel := context.WithTimeout(ctx, o.timeout)
	defer cancel()
	switch err := ask(bounded, dataDir); {
	case errors.Is(err, datadir.ErrNoServer) && ctx.Err() != nil:
		return errors.New("interrupted: the request was withdrawn, and nothing has changed")
	case errors.Is(err, datadir.ErrNoServer):
		return fmt.Errorf("%s: %w, so nothing has changed", human.PrintableName(dataDir), err)
	case err != nil:
		return errors.New(human.Escape(err.Error()))
	}
	return nil
}

type memberRecoverCommand struct {
	memberOrder
	acceptLoss, yes bool
}

func (o *memberRecoverCommand) Define(f *command.Flags) {
	f.Own("--accept-loss", "recover even if a backup or a diverged cluster has writes that this member lacks", &o.acceptLoss)
	f.Own("--yes", "do not ask for confirmation. Without a terminal the command never asks", &o.yes)
	o.memberOrder.Define(f)
}

const recoveryEffect = "This would make it the only member, and raise the revision by at least 1,000,000,000. Writes that it lacks would be lost."

// confirm asks on a terminal. It returns the server's refusal without a question.
func (o *memberRecoverCommand) confirm(ctx context.Context, p *command.Program, order datadir.Order) error {
	if o.yes || !p.CanAsk() {
		return nil
	}
	state, err := o.judge(ctx, p.Flags, order)
	if err != nil {
		return err
	}
	fmt.Fprintf(p.Stderr, "The server says: %s.\n", human.Escape(state))
	fmt.Fprintln(p.Stderr, recoveryEffect)
	return p.Confirm(ctx)
}

func (o *memberRecoverCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	order := datadir.Recover
	if o.acceptLoss {
		order = datadir.RecoverWithLoss
	}
	if o.dryRun {
		return o.preview(ctx, p, order, recoveryEffect)
	}
	if err := o.confirm(ctx, p, order); err != nil {
		return err
	}
	switch err := o.call(ctx, p.Flags, order.Give); {
	case errors.Is(err, datadir.ErrNoServer):
		return fmt.Errorf("%w.\nIf the member is stopped, or runs without --peers, start it once with --force-new-cluster instead.\n"+
			"A server without data cannot recover: use the member with the newest data, or restore a backup", err)
	case err != nil:
		return err
	}
	return p.Result(map[string]any{"changed": true},
		"the member has accepted the request, and the recovery has begun. It becomes the only member, and raises the revision by at least 1,000,000,000.\n"+
			"Make sure that the lost members are stopped. If only the network is cut, they may still take writes.\n"+
			"Then bring back or replace the other members, as docs/emergencies/no-leader.md describes.\n"+
			"If this data is from before a keelson member resize, run that command again")
}

// MemberAccept is "keelson member accept".
var MemberAccept = &command.Command{
	Name:    "member accept",
	Summary: "Accept a loss: let a superseded member discard its data and rejoin, or clear writes_lost.",
	Examples: [2]string{
		"keelson member accept --local --dry-run",
		"keelson member accept --data-dir /var/lib/keelson",
	},
	Usage: []string{"[--local | --data-dir DIR] [--dry-run]"},
	Details: `A member is superseded if its history has diverged from the cluster's, so that it may have writes that the cluster
lacks. The member's log says so. Run the command on that member's machine, while its server is running. In Kubernetes:

  kubectl exec POD -- keelson member accept

The command also discards a server's data if that server reports the condition damaged_member.

The server renames its directory "member" to "member.removed", and rejoins the cluster. It refuses if none of its peers has a
leader. To keep this server's data instead, see 'keelson member recover'.

If the server has the condition writes_lost, the command only clears that condition, and changes no data.

The command needs write permission on the data directory. It needs no password.`,
	NewRunner: func() command.Runner { return new(memberAcceptCommand) },
}

type memberAcceptCommand struct{ memberOrder }

func (o *memberAcceptCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if found, err := o.acceptLostWrites(p); found || err != nil {
		return err
	}
	if o.dryRun {
		return o.preview(ctx, p, datadir.Accept, "This would set its data aside in member.removed, and discard the writes that only it has.")
	}
	switch err := o.call(ctx, p.Flags, datadir.Accept.Give); {
	case errors.Is(err, datadir.ErrNoServer):
		return fmt.Errorf("%w.\nRun the command on the machine of the server whose log has the condition superseded or damaged_member, while that server runs", err)
	case err != nil:
		return err
	}
	return p.Result(map[string]any{"changed": true},
		"the server discards its history. It sets its data aside in member.removed, and joins the cluster.\n"+
			"Follow that in its log, or with keelson member list")
}

// acceptLostWrites ends writes_lost, and reports whether the member had that condition. This gives up no data, so it comes first.
// The server need not run.
func (o *memberAcceptCommand) acceptLostWrites(p *command.Program) (found bool, _ error) {
	err := resolve.For(p.Flags).InDataDir(o.dataDir, func(dir string) error {
		there, _ := datadir.Exists(datadir.Lost.In(dir)) // the order reports a directory that is out of reach
		if found = there && dir != ""; !found {
			return nil
		}
		return o.endLoss(p, dir)
	})
	return found, err
}

func (o *memberAcceptCommand) endLoss(p *command.Program, dir string) error {
	if o.dryRun {
		return p.Result(map[string]any{"changed": false, "state": "the Raft log has lost acknowledged writes"},
			"The Raft log has lost acknowledged writes. This would clear the condition writes_lost, and leave the data unchanged. Nothing was changed.")
	}
	if err := datadir.Remove(datadir.Lost.In(dir)); err != nil {
		return err
	}
	return p.Result(map[string]any{"changed": true}, "the condition writes_lost is cleared, and the data is unchanged.\n"+
		"If the member is also superseded or damaged, repeat the command to discard its data")
}
