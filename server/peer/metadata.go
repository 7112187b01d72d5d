package peer

import (
	"cmp"
	"context"
	"strconv"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/release"
)

// The metadata keys of a call. IDs are in hex.
const (
	keyCluster   = "keelson-cluster-id"
	keyFrom      = "keelson-from"
	keyTo        = "keelson-to"
	keyOrigin    = "keelson-origin"    // left out if it is 0
	keyNoEntries = "keelson-unbegun"   // present if the caller has never had a Raft entry
	keyPublished = "keelson-published" // NetworkOptions.Published, left out if it is 0
)

// caller is the metadata of a call between members.
type caller struct {
	cluster, from, to uint64
	origin            uint64
	noEntries         bool
	published         uint64
}

func hex(id uint64) string { return strconv.FormatUint(id, 16) }

// attach adds the metadata to ctx. It overwrites existing values, which may come from the client of a forwarded request.
func (c caller) attach(ctx context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx) // a copy
	if md == nil {
		md = metadata.MD{}
	}
	md.Set(keyVersion, release.Version())
	md.Set(keyCluster, hex(c.cluster))
	md.Set(keyFrom, hex(c.from))
	md.Set(keyTo, hex(c.to))
	md.Delete(keyOrigin)
	md.Delete(keyNoEntries)
	md.Delete(keyPublished)
	if c.noEntries {
		md.Set(keyNoEntries, "1")
	}
	if c.published != 0 {
		md.Set(keyPublished, hex(c.published))
	}
	if c.origin != 0 {
		md.Set(keyOrigin, hex(c.origin))
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// readCaller parses the metadata of an incoming call. It returns false if the call has no IDs.
func readCaller(ctx context.Context) (caller, bool, error) {
	var c caller
	missing := 0
	for key, id := range map[string]*uint64{keyCluster: &c.cluster, keyFrom: &c.from, keyTo: &c.to} {
		values := metadata.ValueFromIncomingContext(ctx, key)
		if len(values) == 0 {
			missing++
			continue
		}
		var err error
		if *id, err = strconv.ParseUint(values[0], 16, 64); err != nil || len(values) > 1 {
			return c, true, status.Errorf(codes.InvalidArgument, "%s is not one id in hex: %q", key, values)
		}
	}
	switch missing {
	case 0:
		var originErr, publishedErr error
		c.noEntries = len(metadata.ValueFromIncomingContext(ctx, keyNoEntries)) > 0
		c.origin, originErr = readOptional(keyOrigin, metadata.ValueFromIncomingContext(ctx, keyOrigin))
		c.published, publishedErr = readOptional(keyPublished, metadata.ValueFromIncomingContext(ctx, keyPublished))
		return c, true, cmp.Or(originErr, publishedErr)
	case 3:
		return c, false, nil
	}
	return c, true, status.Errorf(codes.InvalidArgument, "a call between members needs %s, %s and %s", keyCluster, keyFrom, keyTo)
}

// CallerWithData returns the cluster ID of the member that makes a call. It returns false for an anonymous call, and for that of a
// founder that has no data yet. It needs no Guard.
func CallerWithData(ctx context.Context) (cluster uint64, ok bool) {
	c, identified, err := readCaller(ctx)
	isEmpty := c.noEntries && c.origin == 0
	return c.cluster, identified && err == nil && !isEmpty
}

// readOptional parses the values of a key that is left out if it is 0.
func readOptional(key string, values []string) (n uint64, err error) {
	if len(values) == 0 {
		return 0, nil
	}
	if n, err = strconv.ParseUint(values[0], 16, 64); err != nil || len(values) > 1 {
		return 0, status.Errorf(codes.InvalidArgument, "%s is not one number in hex: %q", key, values)
	}
	return n, nil
}

type callerKey struct{}

// From returns the ID of the calling member, as read by the Guard. It returns 0 for an anonymous call.
func From(ctx context.Context) uint64 {
	c, _ := ctx.Value(callerKey{}).(caller)
	return c.from
}
