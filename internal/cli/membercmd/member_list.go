package membercmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/server/membership"
)

// MemberList is "keelson member list".
var MemberList = &command.Command{
	Name:    "member list",
	Summary: "Show the members, and which of them is the leader.",
	Examples: [2]string{
		"keelson member list",
		"keelson member list --endpoints https://10.0.0.1:2379 --cacert ca.crt -w json",
	},
	Usage: []string{"[flags]"},
	Details: `For a cluster that runs with --peers (the server flag that lists all its servers), the command also shows which
members are missing or leaving, and the wanted size. That is the desired number of members, which 'keelson member resize' sets. If
there is no leader, the list comes from a single server and may be stale. You cannot log in with a password while there is no
leader.`,
	NewRunner: func() command.Runner { return new(memberListCommand) },
}

type memberListCommand struct{ memberClient }

func (c *memberListCommand) Define(f *command.Flags) {
	f.Output(`hexadecimal IDs. "leader" and "size" are null if there is none`, command.FormatTable)
	c.memberClient.Define(f)
}

func (c *memberListCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := c.prepare(); err != nil {
		return err
	}
	l, err := c.link(ctx)
	if err != nil {
		return err
	}
	defer l.Close()
	var size *membership.Size
	var unread error
	if l.leader != 0 {
		if size, err = l.size(ctx); err != nil {
			unread = fmt.Errorf("read the wanted size: %w", explainMemberError(err))
		}
	}
	if p.WantsJSON() {
		err = display.WriteJSON(p.Stdout, membersAsJSON(l, size))
	} else {
		err = writeMembers(p.Stdout, l, size)
	}
	if l.leader == 0 {
		fmt.Fprintf(p.Stderr, "This list may be stale, because %v.\n", errLeaderless)
	}
	return cmp.Or(err, unread)
}

func (l *memberLink) role(m *pb.Member) string {
	switch {
	case m.IsLearner:
		return "learner"
	case m.ID == l.leader:
		return "leader"
	}
	return "voter"
}

func writeMembers(out io.Writer, l *memberLink, size *membership.Size) error {
	w := display.NewTable(out, "NAME", "ID", "ROLE", "PEER URLS", "CLIENT URLS")
	for _, m := range l.members {
		fmt.Fprintf(w, "%s\t%x\t%s\t%s\t%s\n", cmp.Or(printable.Name(m.Name), "(not started)"), m.ID, l.role(m),
			cmp.Or(printable.List(m.PeerURLs, ","), "-"), cmp.Or(printable.List(m.ClientURLs, ","), "-"))
	}
	if err := w.Flush(); err != nil || size == nil {
		return err
	}
	_, err := fmt.Fprintf(out, "\n%s", describeSize(*size))
	return err
}

// describeSize returns lines that say how far a cluster is from its wanted size.
func describeSize(s membership.Size) string {
	lines := []string{fmt.Sprintf("the wanted size is %d, and %s", s.Wanted, units.Agree(s.Voters, "member votes", "members vote"))}
	if s.Founding && s.Voters < s.Wanted { // otherwise it is about to end
		lines = append(lines, "the cluster is still bootstrapping, and serves no clients until it has the wanted size")
	}
	if len(s.Missing) > 0 {
		lines = append(lines, "missing: "+printable.List(s.Missing, ", ")+". Start each one that does not run, and it joins by itself")
	}
	if unlisted := s.Wanted - s.Voters - len(s.Missing); unlisted > 0 {
		lines = append(lines, fmt.Sprintf("missing: %s that the leader's --peers does not list. Extend --peers on all servers, and start the new ones",
			units.Count(unlisted, "server")))
	}
	if len(s.Leaving) > 0 {
		lines = append(lines, "leaving: "+printable.List(s.Leaving, ", "))
	}
	if s.Obstacle != "" {
		lines = append(lines, "the cluster cannot shrink now: "+printable.Escape(s.Obstacle))
	}
	return strings.Join(lines, "\n") + "\n"
}

func membersAsJSON(l *memberLink, size *membership.Size) any {
	members := []any{}
	for _, m := range l.members {
		members = append(members, map[string]any{
			"name": m.Name, "id": fmt.Sprintf("%x", m.ID), "role": l.role(m), "peer_urls": neverNull(m.PeerURLs), "client_urls": neverNull(m.ClientURLs),
		})
	}
	all := map[string]any{"cluster_id": fmt.Sprintf("%x", l.cluster), "leader": nil, "members": members, "size": nil}
	if l.leader != 0 {
		all["leader"] = fmt.Sprintf("%x", l.leader)
	}
	if size != nil {
		all["size"] = sizeAsJSON(*size)
	}
	return all
}

func sizeAsJSON(size membership.Size) any {
	return map[string]any{
		"wanted": size.Wanted, "voters": size.Voters, "founding": size.Founding,
		"missing": neverNull(size.Missing), "leaving": neverNull(size.Leaving), "obstacle": size.Obstacle,
	}
}

func neverNull(all []string) []string { return append([]string{}, all...) }
