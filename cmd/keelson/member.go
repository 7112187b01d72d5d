package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const memberUsage = `Usage:

  keelson member list              show the members, the leader and the wanted size
  keelson member add NAME          tell the cluster about a new member
  keelson member remove MEMBER     remove a member
  keelson member promote MEMBER    give a learner a vote
  keelson member resize N          set the size of a cluster that runs with --peers
  keelson member recover           restart such a cluster from one member, after it has lost its majority
  keelson member accept            give up the writes of a superseded member, so that it joins again

A MEMBER is a name or an ID. The first four commands also work on etcd. Each command has a --help of its own.
`

// member is called when no valid subcommand follows "keelson member".
func (p *program) member(_ context.Context, args []string) error {
	switch name := strings.Join(args[:min(1, len(args))], ""); name {
	case "help", "-h", "-help", "--help":
		fmt.Fprint(p.stdout, memberUsage)
		return nil
	case "":
		fmt.Fprint(p.stdout, memberUsage)
		return errUsage{flag.ErrHelp}
	case "update":
		return usageError("keelson does not change peer URLs: use etcdctl member update")
	default:
		return usageError("unknown command 'keelson member %s'", name)
	}
}

const memberAddUsage = `Usage:

  keelson member add NAME --peer-urls URL[,URL…] [--learner] [flags]

Tell the cluster about a new member, and print the variables with which to start it. Use --learner: otherwise the member
has a vote before it runs. A cluster that runs with --peers grows by 'keelson member resize' instead.
With authentication on, only root may run this command.

`

func (p *program) memberAdd(ctx context.Context, args []string) error {
	var c memberClient
	var urls string
	r := new(pb.MemberAddRequest)
	f := p.flags(memberAddUsage)
	f.own("--peer-urls URL[,URL…]", "the URLs at which the other members reach the new one", &urls)
	f.own("--learner", "add it without a vote, until 'keelson member promote'", &r.IsLearner)
	c.defineWithTimeout(f)
	rest, err := f.parse(args)
	name := strings.Join(rest, "")
	switch {
	case err != nil:
		return err
	case len(rest) > 1:
		return usageError("unexpected argument %q", rest[1])
	case name == "":
		return usageError("the NAME is missing")
	case printable(name) != name || strings.ContainsAny(name, ",="):
		return usageError("the name %q cannot stand in --initial-cluster: leave out commas, equals signs and control characters", name)
	case urls == "":
		return usageError("--peer-urls is missing")
	}
	r.PeerURLs = strings.Split(urls, ",")
	return c.change(ctx, f, func(ctx context.Context, l *memberLink) error {
		// The server refuses this too, but its other checks come first, and their advice would mislead.
		if size, _ := l.size(ctx); size != nil {
			return errors.New("this cluster runs with --peers: list the new server there, start it, and run keelson member resize")
		}
		if i := slices.IndexFunc(l.members, func(m *pb.Member) bool { return m.Name == name }); i >= 0 {
			return fmt.Errorf("the member %s has this name: choose another one, or remove that member first", memberName(l.members[i]))
		}
		resp, err := pb.NewClusterClient(l).MemberAdd(ctx, r)
		if err == nil {
			_, err = fmt.Fprint(p.stdout, startOfAdded(name, resp))
		}
		return err
	})
}

// startOfAdded returns what etcdctl prints for an added member. Scripts read these lines.
func startOfAdded(name string, resp *pb.MemberAddResponse) string {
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
	as := ""
	if resp.Member.GetIsLearner() {
		as = " as learner"
	}
	return fmt.Sprintf("Member %x added%s to cluster %x\n\nETCD_NAME=%q\nETCD_INITIAL_CLUSTER=%q\nETCD_INITIAL_ADVERTISE_PEER_URLS=%q\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
		resp.Member.GetID(), as, resp.Header.GetClusterId(), name, strings.Join(cluster, ","), strings.Join(resp.Member.GetPeerURLs(), ","))
}

const memberRemoveUsage = `Usage:

  keelson member remove MEMBER [flags]

Remove a member, by its name or its ID. In a cluster that runs with --peers, a wanted member then joins anew with fresh
data: to shrink such a cluster, use 'keelson member resize'. With authentication on, only root may run this command.

`

func (p *program) memberRemove(ctx context.Context, args []string) error {
	return p.changeMember(ctx, p.flags(memberRemoveUsage), args, func(ctx context.Context, l *memberLink, m *pb.Member) (string, error) {
		// Ask first, because this server may be the member that leaves. The size only serves for a hint.
		size, _ := l.size(ctx)
		_, err := pb.NewClusterClient(l).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID})
		text := "removed the member " + memberName(m)
		if size != nil && !slices.Contains(size.Leaving, m.Name) {
			text += fmt.Sprintf("\nthe wanted size stays %d. If its server runs and is among the first %[1]d of --peers, it joins anew. "+
				"To shrink the cluster, use keelson member resize", size.Wanted)
		}
		return text, err
	})
}

const memberPromoteUsage = `Usage:

  keelson member promote MEMBER [flags]

Give a learner a vote, by its name or its ID. The learner must have caught up with the leader.
With authentication on, only root may run this command.

`

func (p *program) memberPromote(ctx context.Context, args []string) error {
	return p.changeMember(ctx, p.flags(memberPromoteUsage), args, func(ctx context.Context, l *memberLink, m *pb.Member) (string, error) {
		if !m.IsLearner {
			return "", fmt.Errorf("the member %s has a vote already", memberName(m))
		}
		_, err := pb.NewClusterClient(l).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: m.ID})
		return "promoted the member " + memberName(m), err
	})
}

// changeMember runs a command that takes a MEMBER. It prints the text of a change that succeeds.
func (p *program) changeMember(ctx context.Context, f *flags, args []string, change func(context.Context, *memberLink, *pb.Member) (string, error)) error {
	var c memberClient
	var onlyID bool
	f.own("--id", "take MEMBER as an ID, even if it is the name of another member", &onlyID)
	c.defineWithTimeout(f)
	rest, err := f.parse(args)
	switch {
	case err != nil:
		return err
	case len(rest) > 1:
		return usageError("unexpected argument %q: change one member at a time", rest[1])
	case len(rest) == 0 || rest[0] == "":
		return usageError("the MEMBER is missing: give its name or its ID")
	}
	return c.change(ctx, f, func(ctx context.Context, l *memberLink) error {
		id, notID := strconv.ParseUint(rest[0], 16, 64)
		found := slices.DeleteFunc(slices.Clone(l.members), func(m *pb.Member) bool {
			return (notID != nil || m.ID != id) && (onlyID || m.Name != rest[0])
		})
		switch {
		case len(found) == 0 && onlyID:
			return fmt.Errorf("no member has the ID %q. The members are:%s", rest[0], memberChoices(l.members))
		case len(found) == 0:
			return fmt.Errorf("no member has the name or the ID %q. The members are:%s", rest[0], memberChoices(l.members))
		case len(found) > 1:
			return fmt.Errorf("%q fits %d members. Give one of their IDs, with --id:%s", rest[0], len(found), memberChoices(found))
		}
		text, err := change(ctx, l, found[0])
		if err == nil {
			_, err = fmt.Fprintln(p.stdout, text)
		}
		return err
	})
}

// memberName names a member in a sentence. A member has no name until its first start.
func memberName(m *pb.Member) string {
	if m.Name == "" {
		return fmt.Sprintf("%x", m.ID)
	}
	return fmt.Sprintf("%s (%x)", printable(m.Name), m.ID)
}

func memberChoices(members []*pb.Member) (text string) {
	for _, m := range members {
		text += fmt.Sprintf("\n  %s at %s", memberName(m), printableList(m.PeerURLs, ","))
	}
	return text
}

func printableList(all []string, separator string) string {
	var safe []string
	for _, s := range all {
		safe = append(safe, printable(s))
	}
	return strings.Join(safe, separator)
}
