package usage

import (
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// viewer is the caller of one request, with the index that has the caller's rights. A user other than root must learn nothing
// about keys that it may not read.
type viewer struct {
	ix     *mvcc.Index
	caller *mvcc.Caller
	// restricted is set if authentication is on and the caller is not root.
	restricted bool
	// readable reports whether the caller may read a key. It is nil if the caller may read all.
	readable func(key string) bool

	// lastRoot and lastIsKube remember the last result of isKube.
	lastRoot   string
	lastIsKube bool
}

// newViewer returns a gRPC error if the login is not valid.
func newViewer(ix *mvcc.Index, caller *mvcc.Caller) (*viewer, error) {
	v := &viewer{ix: ix, caller: caller, restricted: ix.CheckRoot(caller) != nil}
	var err error
	switch v.readable, err = ix.Readable(caller); {
	case err == nil:
	case errors.Is(err, mvcc.ErrPermissionDenied):
		v.readable = func(string) bool { return false }
	case errors.Is(err, mvcc.ErrAuthOldRevision):
		return nil, rpctypes.ErrGRPCAuthOldRevision
	case errors.Is(err, mvcc.ErrUserEmpty):
		return nil, rpctypes.ErrGRPCUserEmpty
	default:
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}
	return v, nil
}

// rangeOf returns the keys that begin with prefix. No key is empty, and a permission for all keys begins with a zero byte.
func rangeOf(prefix string) mvcc.Range {
	return mvcc.Range{Start: max(prefix, "\x00"), End: keyspace.End(prefix)}
}

func (v *viewer) reads(key string) bool { return v.readable == nil || v.readable(key) }

// readsAll reports whether the caller may read every key that begins with prefix.
func (v *viewer) readsAll(prefix string) bool {
	return v.readable == nil || v.ix.CheckRead(v.caller, rangeOf(prefix)) == nil
}

// seesUser reports whether the caller may see the calls of a user, whose name may be clipped.
func (v *viewer) seesUser(name string) bool {
	return !v.restricted || name != "" && len(name) < maxName && name == v.caller.User
}

// isKube reports whether a root belongs to Kubernetes. Every cluster has namespaces.
func (v *viewer) isKube(root string) bool {
	if root != v.lastRoot {
		namespaces := root + "namespaces/"
		v.lastRoot = root
		v.lastIsKube = keyspace.WellKnown(root) || v.readsAll(namespaces) && v.ix.Count(rangeOf(namespaces), v.ix.Rev) > 0
	}
	return v.lastIsKube
}

func (v *viewer) describePrefix(prefix string) *usagepb.KeyGroup {
	g := &usagepb.KeyGroup{Prefix: []byte(prefix)}
	if o, ok := keyspace.Parse(prefix); ok && o.Name == "" && v.isKube(o.Root) {
		g.Root, g.Resource, g.Namespace = []byte(o.Root), []byte(o.Resource), []byte(o.Namespace)
		if g.Kind = usagepb.KeyGroup_KIND_RESOURCE; o.Namespace != "" {
			g.Kind = usagepb.KeyGroup_KIND_NAMESPACE
		}
	}
	return g
}

func (v *viewer) describeKey(key string) *usagepb.KeyGroup {
	g := &usagepb.KeyGroup{Prefix: []byte(key), Kind: usagepb.KeyGroup_KIND_KEY}
	if o, ok := keyspace.Parse(key); ok && v.isKube(o.Root) {
		g.Root, g.Resource, g.Namespace, g.Name = []byte(o.Root), []byte(o.Resource), []byte(o.Namespace), []byte(o.Name)
	}
	return g
}
