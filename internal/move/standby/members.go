package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// member is a member of the source, with a connection that reaches just that member.
type member struct {
	name    string
	learner bool
	endpoint
	about Description
	// err says why the member cannot be used.
	err error
}

// members lists the members of the source, and connects to each. It prefers the URLs of --standby-of to those that the members
// advertise. The leader comes first. The caller must call release.
func (s *source) members(ctx context.Context, l *link) (all []member, release func(), _ error) {
	listing, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	list, err := pb.NewClusterClient(l.conn).MemberList(listing, &pb.MemberListRequest{Linearizable: true})
	if err != nil {
		return nil, nil, fmt.Errorf("list the members of the source: %w", plain(err))
	}
	given := make([]member, len(s.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.endpoints {
		wg.Go(func() {
			given[i].endpoint = e
			given[i].about, given[i].err = s.greet(ctx, e, l.about.cluster)
		})
	}
	wg.Wait()
	all = make([]member, len(list.Members))
	for i, m := range list.Members {
		if j := slices.IndexFunc(given, func(g member) bool { return g.about.member == m.ID && g.about.cluster == l.about.cluster }); j >= 0 {
			all[i] = given[j]
		} else {
			wg.Go(func() { all[i] = s.dialMember(ctx, l, m) })
		}
	}
	wg.Wait()
	for i, m := range list.Members {
		all[i].name, all[i].learner = cmp.Or(m.Name, fmt.Sprintf("%x", m.ID)), m.IsLearner
	}
	if i := slices.IndexFunc(all, func(m member) bool { return m.err == nil && m.about.member == m.about.leader }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	opened := slices.DeleteFunc(slices.Clone(all), func(m member) bool { return m.conn == nil || slices.Contains(s.endpoints, m.endpoint) })
	return all, func() {
		for _, m := range opened {
			m.conn.Close()
		}
	}, nil
}

// dialMember tries the URLs that a member advertises. It uses none without TLS if the source is reached with TLS.
func (s *source) dialMember(ctx context.Context, l *link, m *pb.Member) member {
	_, needsTLS, _ := s.dialer.Target(l.url)
	failed := errors.New("it advertises no URL that the standby can use")
	for _, url := range m.ClientURLs {
		if _, secure, err := s.dialer.Target(url); err != nil || needsTLS && !secure {
			continue
		}
		e, err := s.open(url)
		if err != nil {
			continue
		}
		found := member{endpoint: e}
		if found.about, failed = s.greet(ctx, found.endpoint, l.about.cluster); failed == nil && found.about.member != m.ID {
			failed = fmt.Errorf("another member responds at %s", url)
		}
		if failed == nil {
			return found
		}
		e.conn.Close()
	}
	return member{err: failed}
}
