package rewind

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
)

// This file finds the keys that Kubernetes would delete again: objects with a deletionTimestamp, and the contents of a
// namespace that has one after the rewind.

// inspect notes what the earlier value says about the object and its deletion.
func (s *Step) inspect(value []byte) {
	o := kube.OpenObject(value)
	s.Terminating, s.opaque = o.HasDeletionTimestamp(), o.Form == kube.OpaqueForm
	s.object, s.uid = kube.NeedsOwnRevision(s.Key, value), o.UID()
}

// namespaceKey returns the key of the namespace that a key belongs to, or "".
func (p *Plan) namespaceKey(key []byte) string {
	root := kube.Registry
	if p.Keys.Namespace != "" {
		root = p.Keys.Prefix
	}
	rest, ok := strings.CutPrefix(string(key), root)
	if _, namespace := kube.PlaceOf(rest); ok && namespace != "" {
		return root + "namespaces/" + namespace
	}
	return ""
}

// findTerminating sets p.Summary.Terminating. Unless that is 0, it also sets p.Futile and p.Advice.
func (p *Plan) findTerminating(ctx context.Context) error {
	puts := slices.DeleteFunc(slices.Clone(p.steps), func(s *Step) bool { return s.Action == Deleted })
	namespaces, err := p.namespacesAfter(ctx, puts)
	if err != nil {
		return err
	}
	var cause *Step // a namespace, or else the object that was written first
	for _, s := range puts {
		if namespace := namespaces[p.namespaceKey(s.Key)]; s.Terminating || namespace != nil && namespace.Terminating {
			p.Summary.Terminating++
		}
		if s.Terminating && (cause == nil || s.Then < cause.Then) {
			cause = s
		}
	}
	for _, key := range slices.Sorted(maps.Keys(namespaces)) {
		if namespaces[key].Terminating {
			cause = namespaces[key]
			break
		}
	}
	if cause == nil {
		return nil
	}
	p.Futile = p.Summary.Terminating == len(puts)
	p.Advice, err = p.advise(ctx, cause)
	return err
}

// namespacesAfter returns the namespaces of the puts as they are after the rewind, by key. One that the rewind does not write has no Action.
func (p *Plan) namespacesAfter(ctx context.Context, puts []*Step) (map[string]*Step, error) {
	all := map[string]*Step{}
	for _, s := range puts {
		switch key := p.namespaceKey(s.Key); {
		case key == string(s.Key):
			all[key] = s
		case key != "" && all[key] == nil:
			all[key] = &Step{Key: []byte(key)}
		}
	}
	opaque := false
	for _, s := range all {
		if s.Action == "" {
			resp, err := pb.NewKVClient(p.conn).Range(ctx, &pb.RangeRequest{Key: s.Key})
			if code := status.Code(err); err != nil && code != codes.PermissionDenied && code != codes.DataLoss {
				return nil, err
			}
			for _, kv := range resp.GetKvs() {
				s.inspect(kv.Value)
			}
		}
		opaque = opaque || s.opaque && s.Action == CreatedAgain
	}
	if opaque {
		p.Observer.Note("A deleted namespace is encrypted, so the command cannot see whether it was already terminating at that revision. " +
			"If it was, Kubernetes will delete it again. keelson history shows its last changes.")
	}
	return all, nil
}

// errFound ends a query of the history.
var errFound = errors.New("found")

// advise reads the history of a terminating object backward, to the revision before its deletion began.
func (p *Plan) advise(ctx context.Context, cause *Step) (string, error) {
	var marked int64 // the oldest revision with a deletionTimestamp
	found := false
	err := p.query(ctx, history.Query{
		Keys: history.Keys{Prefix: string(cause.Key), Exact: true}, NewestFirst: true, Detail: history.WithValues,
		Until: source.Moment{Revision: p.Summary.Revision, Timeline: p.Summary.Timeline},
		Item: func(item history.Item) error {
			switch c := item.Change; {
			case c.ValueGone, c.Version == 0:
			case kube.OpenObject(c.Value).HasDeletionTimestamp():
				marked = c.ModRevision
				return nil
			default:
				found = true
			}
			return errFound
		},
	})
	name := human.PrintableName(string(cause.Key))
	was := fmt.Sprintf("%s was terminating at revision %d", name, p.Summary.Revision)
	switch {
	case ctx.Err() != nil:
		return "", ctx.Err()
	case marked == 0 && cause.Action == "":
		return name + " is terminating now. Rewind the namespace too, or wait until it is gone.", nil
	case err != nil && !errors.Is(err, errFound): // the plan is right without the advice
		return fmt.Sprintf("%s, and its history cannot be read: %v.", was, err), nil
	case !found && p.From == nil:
		return was + ", and the server has no earlier version without a deletionTimestamp. A backup may have one: add --from.", nil
	case !found:
		return fmt.Sprintf("%s, and the %s has no earlier version without a deletionTimestamp.", was, p.From.Noun), nil
	}
	p.Summary.LastGood = marked - 1
	earlier := Summary{Revision: p.Summary.LastGood, Timeline: p.Summary.Timeline}
	return fmt.Sprintf("%s. To go back to before its deletion began, use %s.", was, earlier.Flags()), nil
}

// query asks the past that the plan was made from.
func (p *Plan) query(ctx context.Context, q history.Query) (err error) {
	if p.From == nil {
		_, err = history.FromServer(ctx, p.conn, q)
		return err
	}
	q.Status, q.Note = func(string) {}, func(string) {} // the plan has shown the source's notes
	_, err = history.FromSource(ctx, p.From, q)
	return err
}
