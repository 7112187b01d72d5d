package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/membership"
)

// MemberResize is "keelson member resize".
var MemberResize = &command.Command{
	Name:    "member resize",
	Summary: "Set the wanted size of a cluster that manages its own members.",
	Examples: [2]string{
		"keelson member resize 5",
		"keelson member resize 3 --dry-run",
	},
	Usage: []string{"N [flags]"},
	Details: `The first N servers in --peers become the members.

When the cluster shrinks, the command waits until the surplus members have left. Stop their servers only after it has succeeded.
When the cluster grows, the command does not wait for the new members. The command retries failed requests until --timeout
expires. You can safely run it again. With authentication on, only root may run it.`,
	Needs:     "the size N",
	MaxArgs:   1,
	Synonyms:  []string{"resize", "scale"},
	NewRunner: func() command.Runner { return new(resizeCommand) },
}

const (
	resizePoll = 200 * time.Millisecond
	// resizeRetry is the pause after a failure. It is longer, because each new connection costs the server a login.
	resizeRetry = 500 * time.Millisecond
	// resizeAnswer bounds one call. A server that hangs must not use up --timeout.
	resizeAnswer = 15 * time.Second
)

// resizeCommand is one run of "keelson member resize".
type resizeCommand struct {
	memberClient
	wanted   int
	patience time.Duration // --timeout
	dryRun   bool
	progress io.Writer
	// committed is set once the cluster has confirmed the size. The size is not sent again: that could undo somebody else's change.
	committed bool
	reason    string // why the command still waits
}

func (c *resizeCommand) Define(f *command.Flags) {
	c.patience = 5 * time.Minute
	c.CommandTimeout = resizeAnswer
	f.Own("--timeout DURATION", "how long to keep retrying and waiting; 5m if not given", &c.patience)
	f.DryRun("say how many members would leave or join", &c.dryRun)
	f.Output(`the same "size" field as in keelson member list`)
	c.Destructive = true
	c.memberClient.Define(f)
}

func (c *resizeCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	c.progress = p.Stderr
	if c.patience <= 0 {
		return command.UsageError("--timeout must be more than 0")
	}
	if c.wanted, err = strconv.Atoi(args[0]); err != nil || c.wanted < 1 || c.wanted > membership.MaxSize {
		return command.UsageError("the size must be a number from 1 to %d, not %q", membership.MaxSize, args[0])
	}
	if err := c.prepare(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, c.patience, fmt.Errorf("not done within --timeout (%v)", c.patience))
	defer cancel()
	if c.dryRun {
		return c.preview(ctx, p)
	}
	size, err := c.resize(ctx)
	if err != nil {
		return err
	}
	return p.Result(map[string]any{"changed": true, "size": sizeAsJSON(size)}, describeSize(size))
}

// preview only reads the size. It cannot name the members that would leave, because clients do not learn the order of --peers.
func (c *resizeCommand) preview(ctx context.Context, p *command.Program) error {
	l, err := c.link(ctx)
	if err != nil {
		return err
	}
	defer l.Close()
	if l.leader == 0 {
		return errLeaderless
	}
	resp, err := sizepb.NewMembershipClient(l).Size(needingLeader(ctx), &sizepb.SizeRequest{})
	if err != nil {
		return explainMemberError(err)
	}
	size := clusterSize(resp)
	text := describeSize(size) + fmt.Sprintf("This would set the wanted size to %d.", c.wanted)
	switch extra := len(l.members) - c.wanted; {
	case extra > 0:
		text += fmt.Sprintf(" At least %s would leave.", human.Count(extra, "member"))
	case extra < 0:
		text += fmt.Sprintf(" At least %s would have to join.", human.Count(-extra, "server"))
	}
	text += fmt.Sprintf(" Of these members, only those among the first %d of --peers would stay:%s", c.wanted, memberChoices(l.members))
	return p.Result(map[string]any{"changed": false, "size": sizeAsJSON(size), "new_wanted": c.wanted}, text+"\nNothing was changed.")
}

// resize connects anew after each failure. A Kubernetes Service then leads to another member, and an expired login is replaced.
func (c *resizeCommand) resize(ctx context.Context) (membership.Size, error) {
	for {
		size, err := c.attempt(ctx)
		if err == nil || errors.As(err, new(errFinal)) || errors.Is(err, errNoLogin) && c.User == "" {
			return size, err
		}
		// The end of ctx says less than an earlier reason. A server may notice the deadline a moment before ctx does.
		if end, _ := ctx.Deadline(); c.reason == "" || ctx.Err() == nil && time.Until(end) > resizePoll {
			c.report(err.Error())
		}
		if !wait.Sleep(ctx, resizeRetry) {
			state := "The cluster has not confirmed the size"
			if c.committed {
				state = fmt.Sprintf("The wanted size stays %d, so the cluster shrinks when it can", c.wanted)
			}
			return size, fmt.Errorf("%w: %s\n%s. Keep all servers running until this command succeeds", context.Cause(ctx), c.reason, state)
		}
	}
}

// attempt uses one connection until the cluster has shrunk, or a call fails.
func (c *resizeCommand) attempt(ctx context.Context) (size membership.Size, _ error) {
	l, err := c.link(ctx)
	switch {
	case errors.As(err, new(errFinal)), errors.Is(err, errNoLogin), errors.Is(err, errLeaderless):
		return size, err
	case err != nil:
		return size, fmt.Errorf("no member responds: %w\nCheck the endpoints. %s", err, majorityAdvice)
	}
	defer l.Close()
	if l.leader == 0 {
		return size, errLeaderless
	}
	for {
		switch size, err = c.call(ctx, sizepb.NewMembershipClient(l)); {
		case err != nil:
			return size, explainMemberError(err)
		case size.Wanted != c.wanted:
			return size, errFinal{fmt.Errorf("somebody else has changed the wanted size to %d: do not stop any server until you have checked keelson member list", size.Wanted)}
		case size.Shrunk():
			return size, nil
		case size.Obstacle != "":
			c.report(human.Escape(size.Obstacle))
		default:
			c.report("still to leave: " + human.PrintableList(size.Leaving, ", "))
		}
		if !wait.Sleep(ctx, resizePoll) {
			return size, ctx.Err()
		}
	}
}

// call sets the size until that is confirmed, and reads it afterwards.
func (c *resizeCommand) call(ctx context.Context, server sizepb.MembershipClient) (membership.Size, error) {
	ctx, cancel := etcdclient.WithTimeout(needingLeader(ctx), c.CommandTimeout)
	defer cancel()
	if c.committed {
		resp, err := server.Size(ctx, &sizepb.SizeRequest{})
		return clusterSize(resp), err
	}
	resp, err := server.Resize(ctx, &sizepb.ResizeRequest{Members: int32(c.wanted)})
	c.committed = err == nil
	return clusterSize(resp), err
}

// report prints a reason if it is new.
func (c *resizeCommand) report(reason string) {
	if reason != c.reason {
		fmt.Fprintln(c.progress, "waiting:", reason)
	}
	c.reason = reason
}
