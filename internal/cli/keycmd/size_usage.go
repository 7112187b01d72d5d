package keycmd

import (
	"context"
	"fmt"
	"io"
	"math"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// ask takes the sizes from the server's index. It returns false if the keys must be read instead: the server lacks the service Usage,
// or its answer cannot hold all the lines that are wanted.
func (c *sizeCommand) ask(ctx context.Context, conn grpc.ClientConnInterface, notes io.Writer) (answered bool, err error) {
	r := &usagepb.SpaceRequest{
		Prefix: []byte(c.keys.Prefix), Namespace: []byte(c.keys.Namespace), By: usagepb.SpaceRequest_BY_KEY, Limit: maxGroups, Whole: true, Fresh: true,
	}
	if !c.single {
		r.By, r.Depth = usagepb.SpaceRequest_BY_PATH, int32(min(c.depth, math.MaxInt32))
	}
	if c.limit > 0 {
		r.Limit = int32(min(c.limit, maxGroups))
	}
	resp, err := usagepb.NewUsageClient(conn).Space(ctx, r)
	switch {
	case status.Code(err) == codes.Unimplemented:
		return false, nil
	case status.Code(err) == codes.PermissionDenied:
		return false, fmt.Errorf("%w: give a PREFIX that the user may read completely, or use keelson top", etcdclient.PlainError(err))
	case err != nil:
		return false, etcdclient.PlainError(err)
	case resp.OtherRows > 0 && len(resp.Rows) != c.limit:
		return false, nil
	}
	for _, row := range resp.Rows {
		c.groups[string(row.GetGroup().GetPrefix())] = sizeOf(row.Amount)
	}
	c.other, c.otherGroups = *sizeOf(resp.Other), int(resp.OtherRows)
	if kept := resp.GetRetained(); kept.GetVersions() > 0 {
		fmt.Fprintf(notes, "OLD leaves out %s in %s and other entries of the whole store. They are compacted, and kept for --history-retention or the continuous backup.\n",
			display.Bytes(kept.Bytes), units.Count(int(kept.Versions), "version"))
	}
	return true, nil
}

func sizeOf(a *usagepb.Amount) *groupSize {
	return &groupSize{keys: a.GetKeys(), size: a.GetBytes(), old: a.GetOldVersions(), oldSize: a.GetOldBytes()}
}
