package pastcmd

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// This file has the part of "restore --local" for members that manage themselves.

// peers returns this server and the others. Both are empty unless the members manage themselves.
func (in *installation) peers() (own, others selfmanage.Peers, err error) {
	all, err := in.allPeers()
	if err != nil || len(all) == 0 {
		return nil, nil, err
	}
	rank := all.Rank(in.opts.Name)
	if rank < 0 {
		return nil, nil, selfmanage.NotListed(in.opts.Name)
	}
	return all[rank : rank+1], slices.Concat(all[:rank], all[rank+1:]), nil
}

func (in *installation) allPeers() (selfmanage.Peers, error) {
	o := &in.opts
	switch {
	case o.PKIDir != "":
		dir, err := pki.Open(o.PKIDir, o.Machine)
		if err != nil {
			return nil, fmt.Errorf("the server would not start with its pki-dir: %w", err)
		}
		if dir.Evicted() {
			return nil, errors.New("this machine was evicted from its cluster, and serves no clients: run the command on another machine")
		}
		return dir.Peers(), nil
	case o.Peers != "":
		return selfmanage.ParsePeers(o.Peers)
	}
	return nil, nil
}

func namesOf(peers selfmanage.Peers) string {
	var names []string
	for _, p := range peers {
		names = append(names, p.Name)
	}
	return strings.Join(names, ", ")
}

// rejoinCommand returns what the other machines run. Their --dir may be another.
func (in *installation) rejoinCommand() string {
	if in.UnderSystemd {
		return "keelson restore --local --rejoin"
	}
	return "keelson restore --dir DIR --rejoin"
}

// checkOthersStopped returns an error if another server runs with data. The restored member would then begin a second cluster.
func (in *installation) checkOthersStopped(ctx context.Context, others selfmanage.Peers) error {
	if len(others) == 0 {
		return nil
	}
	var running selfmanage.Peers
	var states []string
	for _, a := range process.Survey(ctx, &in.opts, others) {
		switch {
		case a.State == nil && in.listens(ctx, a.URL): // a certificate may have expired
			states = append(states, fmt.Sprintf("%s listens, but does not say whether it has data (%v)", a.Name, a.Err))
		case a.State != nil && (a.State.Phase != peerspb.State_EMPTY || a.State.Joining):
			states = append(states, a.String())
		default:
			continue
		}
		running = append(running, a.Peer)
	}
	if len(running) == 0 {
		return ctx.Err()
	}
	stop := "stop the server"
	if in.UnderSystemd {
		stop = "run: systemctl stop keelson"
	}
	return fmt.Errorf("other members still run: %s.\n  1. On %s, %s\n  2. Run this command again.\n  3. On %s, run: %s\n"+
		"If only this member has lost its data, restore nothing. Run here: %s",
		strings.Join(states, "; "), namesOf(running), stop, namesOf(others), in.rejoinCommand(), in.command("--rejoin"))
}

// listens reports whether a peer URL accepts connections.
func (in *installation) listens(ctx context.Context, peerURL string) bool {
	u, err := url.Parse(peerURL)
	if err != nil {
		return false
	}
	network, address := "tcp", u.Host
	if strings.HasPrefix(u.Scheme, "unix") {
		network, address = "unix", u.Host+u.Path
	}
	conn, err := in.p.Machine.Net().Dial(ctx, &net.Dialer{Timeout: patience / 2}, network, address)
	if err == nil {
		_ = conn.Close() // nothing was sent
	}
	return err == nil
}

// findCluster returns the state of another member that has a leader. Without one, this server may have the last copy, or the newest.
func (in *installation) findCluster(ctx context.Context, others selfmanage.Peers) (*peerspb.State, error) {
	survey := process.Survey(ctx, &in.opts, others)
	switch led, err := survey.Led(); {
	case err != nil, led != nil && (in.opts.Witness != "" || hasMajority(survey, led)): // in a pair the witness stands in
		return led, err
	case led != nil:
		return nil, fmt.Errorf("the others have no quorum without this server, so it may have the newest writes: %v. See: keelson status --local", survey)
	case survey.HasMember():
		return nil, fmt.Errorf("no other member has a leader, so there is no cluster to join: %v. "+
			"If a restore has just finished, try again. Otherwise see: keelson status --local", survey)
	}
	return nil, fmt.Errorf("no other member runs with data, so this server may have the last copy: %v. Start the restored member first, or restore here: %s",
		survey, in.command())
}

// hasMajority reports whether most voters of a cluster have answered. Members still name a leader for a while after the majority is lost.
func hasMajority(survey selfmanage.Survey, of *peerspb.State) bool {
	lead := 0
	for _, m := range of.Members {
		switch {
		case m.Learner:
		case slices.ContainsFunc(survey, func(a selfmanage.Answer) bool {
			return a.State.GetCluster() == of.Cluster && a.State.GetMember() == m.Id
		}):
			lead++
		default:
			lead--
		}
	}
	return lead > 0
}

type rejoinedJSON struct {
	Changed bool     `json:"changed"`
	OldData []string `json:"old_data,omitempty"`
	Serves  bool     `json:"serves"`
}

// rejoin implements --rejoin.
func (c *restoreCommand) rejoin(ctx context.Context, in *installation) error {
	p := in.p
	if name := p.Flags.FirstGiven("from", "snapshot", "backup-to", "backup-store", "to", "timeline", "new-revision", "alone"); name != "" {
		return command.UsageError("--rejoin takes the data from the other members: remove --%s", name)
	}
	own, others, err := in.peers()
	if err = errors.Join(err, in.checkPaths()); err != nil {
		return err
	}
	if len(others) == 0 {
		return fmt.Errorf("--rejoin is for members that manage themselves, and the settings name no other peer. To restore this server, run: %s", in.command())
	}
	led, err := in.findCluster(ctx, others)
	if err != nil {
		return err
	}
	if self := process.Survey(ctx, &in.opts, own); self.HasMember() && self[0].State.Cluster == led.Cluster {
		return p.Result(rejoinedJSON{Serves: in.serves()}, fmt.Sprintf("This server is already a member of the same cluster as %s. Nothing was changed.\n"+
			"To replace its data anyway, stop it first.", led.Name))
	}
	p.Note(fmt.Sprintf("%s is a member of cluster %x, at revision %d. This server will take its data from that cluster.", led.Name, led.Cluster, led.Revision))
	p.Note(in.steps("")...)
	if in.opts.StandbyOf != "" {
		p.Note("The settings have standby-of. If it was removed from " + led.Name + " for a restore, remove it here first, or this server will exit.")
	}
	if c.dryRun {
		return p.Result(rejoinedJSON{}, "Nothing was changed.")
	}
	if err := c.confirm(ctx, p); err != nil {
		return err
	}
	if _, err := in.rescue(ctx); err != nil {
		return err
	}
	if err := in.stop(ctx); err != nil {
		return err
	}
	old := restore.Aside{Label: in.label}
	if _, err = in.findCluster(ctx, others); err == nil { // the question may have taken long
		err = in.makeDirs()
	}
	if err == nil {
		err = targetOf(&in.opts).Vacate(&old)
	}
	if err != nil {
		return in.giveUp(ctx, err)
	}
	state, serves, err := in.start(ctx, false)
	return errors.Join(p.Result(rejoinedJSON{true, old.Dirs, serves}, describeAside(old)+"This server starts empty, and joins the cluster.\n"+state), err)
}
