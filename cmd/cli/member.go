package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/membership"
)

// Member is "keelson member".
var Member = &command.Command{
	Name:    "member",
	Brief:   "manage cluster members",
	Summary: "List and change the members of a cluster.",
	Examples: [2]string{
		"keelson member list",
		"keelson member resize 5",
	},
	Details: `A MEMBER is a name or an ID. The commands list, add, remove and promote also work on etcd.`,
}

// MemberAdd is "keelson member add".
var MemberAdd = &command.Command{
	Name:    "member add",
	Summary: "Add a member to the cluster, and print the environment variables to start it with.",
	Examples: [2]string{
		"keelson member add m4 --peer-urls https://10.0.0.4:2380 --learner",
		"keelson member add m4 --peer-urls https://10.0.0.4:2380 --learner -w json",
	},
	Usage: []string{"NAME --peer-urls URL[,URL…] [--learner] [flags]"},
	Details: `Use --learner: otherwise the new member counts toward quorum before it is running. To grow a cluster that runs with
--peers, use 'keelson member resize' instead. With authentication on, only root may run this command.`,
	Needs:     "the NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(memberAddCommand) },
}

type memberAddCommand struct {
	memberClient
	urls    string
	learner bool
}

func (c *memberAddCommand) Define(f *command.Flags) {
	f.Own("--peer-urls URL[,URL…]", "the URLs at which the other members reach the new one", &c.urls)
	f.Own("--learner", "add it as a non-voting member, until 'keelson member promote'", &c.learner)
	f.Output("the member, and its --initial-cluster")
	c.Destructive = true
	c.memberClient.Define(f)
}

func (c *memberAddCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	name := args[0]
	switch {
	case name == "":
		return command.UsageError("the NAME is missing")
	case human.PrintableName(name) != name || strings.ContainsAny(name, ",="):
		return command.UsageError("the name %q cannot be used in --initial-cluster: leave out commas, equals signs and control characters", name)
	case c.urls == "":
		return command.UsageError("--peer-urls is missing")
	}
	r := &pb.MemberAddRequest{PeerURLs: strings.Split(c.urls, ","), IsLearner: c.learner}
	return c.change(ctx, func(ctx context.Context, l *memberLink) error {
		// The server refuses this too, but its other checks come first, and their advice would mislead.
		if size, _ := l.size(ctx); size != nil {
			return errors.New("this cluster runs with --peers: list the new server there, start it, and run keelson member resize. " +
				"If the cluster was set up with keelson init, run keelson member invite instead")
		}
		if i := slices.IndexFunc(l.members, func(m *pb.Member) bool { return m.Name == name }); i >= 0 {
			return fmt.Errorf("the member %s has this name: choose another one, or remove that member first", memberName(l.members[i]))
		}
		resp, err := pb.NewClusterClient(l).MemberAdd(ctx, r)
		if err != nil {
			return err
		}
		return p.Result(map[string]any{
			"name": name, "id": fmt.Sprintf("%x", resp.Member.GetID()), "cluster_id": fmt.Sprintf("%x", resp.Header.GetClusterId()),
			"learner": resp.Member.GetIsLearner(), "peer_urls": resp.Member.GetPeerURLs(), "initial_cluster": initialCluster(name, resp),
		}, startOfAdded(name, resp))
	})
}

// initialCluster returns the --initial-cluster of an added member.
func initialCluster(name string, resp *pb.MemberAddResponse) string {
	var cluster []string
	for _, m := range resp.Members {
		of := m.Name
		if m.ID == resp.Member.GetID() {
			of = name
		}
		for _, u := range m.PeerURLs {
			cluster = append(cluster, of+"="+u)
		}
	}
	return strings.Join(cluster, ",")
}

// startOfAdded returns what etcdctl prints for an added member. Scripts read these lines.
func startOfAdded(name string, resp *pb.MemberAddResponse) string {
	as := ""
	if resp.Member.GetIsLearner() {
		as = " as learner"
	}
	return fmt.Sprintf("Member %x added%s to cluster %x\n\nETCD_NAME=%q\nETCD_INITIAL_CLUSTER=%q\nETCD_INITIAL_ADVERTISE_PEER_URLS=%q\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
		resp.Member.GetID(), as, resp.Header.GetClusterId(), name, initialCluster(name, resp), strings.Join(resp.Member.GetPeerURLs(), ","))
}

// MemberRemove is "keelson member remove".
var MemberRemove = &command.Command{
	Name:    "member remove",
	Summary: "Remove a member, by its name or its ID.",
	Examples: [2]string{
		"keelson member remove m3 --dry-run",
		"keelson member remove 8e9e05c52164694d --id",
	},
	Usage: []string{"MEMBER [flags]"},
	Details: `In a cluster that runs with --peers, this command does not change the wanted size (the desired number of members). If the
cluster needs the removed member to reach that size, the member rejoins automatically, with a fresh copy of the data. To shrink
such a cluster, use 'keelson member resize'. With authentication on, only root may run this command.`,
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(memberRemoveCommand) },
}

type memberRemoveCommand struct{ memberChange }

func (c *memberRemoveCommand) Define(f *command.Flags) {
	f.DryRun("show the member and the voting members that would remain", &c.dryRun)
	c.memberChange.Define(f)
}

func (c *memberRemoveCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	return c.apply(ctx, p, args, func(ctx context.Context, l *memberLink, m *pb.Member) (string, error) {
		// Ask first, because this server may be the member that leaves. The size only serves for a hint.
		size, _ := l.size(ctx)
		hint := ""
		if size != nil && !slices.Contains(size.Leaving, m.Name) {
			hint = fmt.Sprintf("\nthe wanted size stays %d. If its server runs and is among the first %[1]d of --peers, it rejoins. To "+
				"shrink the cluster, use keelson member resize, or keelson member evict if it was set up with keelson init", size.Wanted)
		}
		if c.dryRun {
			text, err := previewRemoval(l, m)
			return text + hint + "\nNothing was changed.", err
		}
		_, err := pb.NewClusterClient(l).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID})
		return "removed the member " + memberName(m) + hint, err
	})
}

// previewRemoval describes a removal. Only the server knows which members are connected.
func previewRemoval(l *memberLink, gone *pb.Member) (string, error) {
	voters := slices.DeleteFunc(slices.Clone(l.members), func(m *pb.Member) bool { return m.IsLearner || m.ID == gone.ID })
	if len(voters) == 0 {
		return "", fmt.Errorf("the member %s is the only voter, and cannot be removed", memberName(gone))
	}
	return fmt.Sprintf("This would remove the %s %s, whose data could not be used again. These voters would stay, and %d of them must run:%s\n"+
		"The server refuses if too few are connected, or if the servers share a --datastore. That was not checked.",
		l.role(gone), memberName(gone), len(voters)/2+1, memberChoices(voters)), nil
}

// MemberPromote is "keelson member promote".
var MemberPromote = &command.Command{
	Name:    "member promote",
	Summary: "Promote a learner to a voting member, by its name or its ID.",
	Examples: [2]string{
		"keelson member promote m4",
		"keelson member promote 8e9e05c52164694d --id",
	},
	Usage:     []string{"MEMBER [flags]"},
	Details:   `The learner must have caught up with the leader. With authentication on, only root may run this command.`,
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(memberPromoteCommand) },
}

type memberPromoteCommand struct{ memberChange }

func (c *memberPromoteCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	return c.apply(ctx, p, args, func(ctx context.Context, l *memberLink, m *pb.Member) (string, error) {
		if !m.IsLearner {
			return "", fmt.Errorf("the member %s is already a voting member", memberName(m))
		}
		_, err := pb.NewClusterClient(l).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: m.ID})
		return "promoted the member " + memberName(m), err
	})
}

// memberChange is a command that takes a MEMBER.
type memberChange struct {
	memberClient
	onlyID bool
	dryRun bool // only remove has this flag
}

func (c *memberChange) Define(f *command.Flags) {
	f.Own("--id", "take MEMBER as an ID, even if it is the name of another member", &c.onlyID)
	f.Output("the member's name and ID")
	c.Destructive = true
	c.memberClient.Define(f)
}

// apply finds the member, and calls change. It prints the text of a change that succeeds.
func (c *memberChange) apply(ctx context.Context, p *command.Program, args []string, change func(context.Context, *memberLink, *pb.Member) (string, error)) error {
	switch {
	case len(args) > 1:
		return command.UsageError("unexpected argument %q: change one member at a time", args[1])
	case len(args) == 0 || args[0] == "":
		return command.UsageError("the MEMBER is missing: give its name or its ID")
	}
	return c.change(ctx, func(ctx context.Context, l *memberLink) error {
		id, notID := strconv.ParseUint(args[0], 16, 64)
		found := slices.DeleteFunc(slices.Clone(l.members), func(m *pb.Member) bool {
			return (notID != nil || m.ID != id) && (c.onlyID || m.Name != args[0])
		})
		switch {
		case len(found) == 0 && c.onlyID:
			return fmt.Errorf("no member has the ID %q. The members are:%s", args[0], memberChoices(l.members))
		case len(found) == 0:
			return fmt.Errorf("no member has the name or the ID %q. The members are:%s", args[0], memberChoices(l.members))
		case len(found) > 1:
			return fmt.Errorf("%q matches %d members. Give one of their IDs, with --id:%s", args[0], len(found), memberChoices(found))
		}
		text, err := change(ctx, l, found[0])
		if err != nil {
			return err
		}
		return p.Result(map[string]any{"changed": !c.dryRun, "name": found[0].Name, "id": fmt.Sprintf("%x", found[0].ID)}, text)
	})
}

// memberName names a member in a sentence. A member has no name until its first start.
func memberName(m *pb.Member) string {
	if m.Name == "" {
		return fmt.Sprintf("%x", m.ID)
	}
	return fmt.Sprintf("%s (%x)", human.PrintableName(m.Name), m.ID)
}

func memberChoices(members []*pb.Member) (text string) {
	for _, m := range members {
		text += fmt.Sprintf("\n  %s at %s", memberName(m), human.PrintableList(m.PeerURLs, ","))
	}
	return text
}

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
		fmt.Fprintf(w, "%s\t%x\t%s\t%s\t%s\n", cmp.Or(human.PrintableName(m.Name), "(not started)"), m.ID, l.role(m),
			cmp.Or(human.PrintableList(m.PeerURLs, ","), "-"), cmp.Or(human.PrintableList(m.ClientURLs, ","), "-"))
	}
	if err := w.Flush(); err != nil || size == nil {
		return err
	}
	_, err := fmt.Fprintf(out, "\n%s", describeSize(*size))
	return err
}

// describeSize returns lines that say how far a cluster is from its wanted size.
func describeSize(s membership.Size) string {
	lines := []string{fmt.Sprintf("the wanted size is %d, and %s", s.Wanted, human.Agree(s.Voters, "member votes", "members vote"))}
	if s.Founding && s.Voters < s.Wanted { // otherwise it is about to end
		lines = append(lines, "the cluster is still bootstrapping, and serves no clients until it has the wanted size")
	}
	if len(s.Missing) > 0 {
		lines = append(lines, "missing: "+human.PrintableList(s.Missing, ", ")+". Start each one that does not run, and it joins by itself")
	}
	if unlisted := s.Wanted - s.Voters - len(s.Missing); unlisted > 0 {
		lines = append(lines, fmt.Sprintf("missing: %s that the leader's --peers does not list. Extend --peers on all servers, and start the new ones",
			human.Count(unlisted, "server")))
	}
	if len(s.Leaving) > 0 {
		lines = append(lines, "leaving: "+human.PrintableList(s.Leaving, ", "))
	}
	if s.Obstacle != "" {
		lines = append(lines, "the cluster cannot shrink now: "+human.Escape(s.Obstacle))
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
