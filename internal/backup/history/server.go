package history

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"math"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// Message converts a moment for the service History. It returns nil for the zero Moment.
func Message(m source.Moment) *historypb.Moment {
	switch {
	case m.Revision != 0:
		return &historypb.Moment{At: &historypb.Moment_Revision{Revision: m.Revision}}
	case !m.Time.IsZero():
		return &historypb.Moment{At: &historypb.Moment_UnixMs{UnixMs: m.Time.UnixMilli()}}
	}
	return nil
}

// FromServer answers a query from a running server, and returns how far that server's history reaches.
// The connection must accept large messages.
func FromServer(ctx context.Context, conn grpc.ClientConnInterface, q Query) (*historypb.Extent, error) {
	r := &historypb.ChangesRequest{
		Keys: q.Keys.Range(), Except: q.Keys.Excluded(), Namespace: []byte(q.Keys.Namespace), NamespacePrefix: []byte(q.Keys.Prefix),
		Since: Message(q.Since), Until: Message(q.Until), KeysOnly: q.keysOnly(),
	}
	run := q.runPlain
	switch {
	case q.folds():
		run = q.runFolded
	case q.diff():
		run = q.runWithPrevious
	}
	extent, err := run(ctx, conn, r)
	return extent, Explain(err)
}

func (q *Query) runPlain(ctx context.Context, conn grpc.ClientConnInterface, r *historypb.ChangesRequest) (extent *historypb.Extent, _ error) {
	r.NewestFirst = q.NewestFirst || q.wantsLast() // to get the last changes, read backward from the end
	r.Limit = q.Limit
	var last []Item
	for change, err := range receive(ctx, conn, r, &extent) {
		if err != nil {
			return nil, err
		}
		if q.wantsLast() {
			last = append(last, Item{Change: change})
		} else if err := q.Item(Item{Change: change}); err != nil {
			return nil, err
		}
	}
	slices.Reverse(last)
	return extent, q.emit(last)
}

// runWithPrevious reads the whole history, because it needs each key's previous value.
func (q *Query) runWithPrevious(ctx context.Context, conn grpc.ClientConnInterface, r *historypb.ChangesRequest) (extent *historypb.Extent, err error) {
	var after int64
	if q.hasSince() {
		if after, err = q.sinceRevision(ctx, conn); err != nil {
			return nil, err
		}
	}
	r.Since = nil
	latest := map[string]*historypb.Change{}
	var last []Item
	var passed int64
	for change, err := range receive(ctx, conn, r, &extent) {
		if err != nil {
			return nil, err
		}
		item := Item{Change: change, Previous: latest[string(change.Key)]}
		latest[string(change.Key)] = change
		switch {
		case change.ModRevision <= after:
		case q.wantsLast():
			last = append(last, item)
			last = last[max(int64(len(last))-q.Limit, 0):]
		default:
			passed++
			if err := q.Item(item); err != nil || passed == q.Limit {
				return extent, err
			}
		}
	}
	return extent, q.emit(last)
}

func (q *Query) emit(items []Item) error {
	for _, item := range items {
		if err := q.Item(item); err != nil {
			return err
		}
	}
	return nil
}

// runFolded is FromServer with a folder. The folder applies the limit, because only it knows how many changes make a line.
func (q *Query) runFolded(ctx context.Context, conn grpc.ClientConnInterface, r *historypb.ChangesRequest) (*historypb.Extent, error) {
	f, newest := q.newFolder()
	r.NewestFirst, r.Limit, r.Fold = newest, 0, foldAt
	var extent *historypb.Extent
	read := func(r *historypb.ChangesRequest, fn func(*historypb.Change) error) error {
		for change, err := range receive(ctx, conn, r, &extent) {
			if err == nil {
				err = fn(change)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
	err := read(r, f.add)
	if errors.Is(err, errEnough) {
		// The stream's last message would have told what was scrubbed meanwhile. Ask for that with a question that has no changes.
		revision, first := extent.GetRevision(), Message(source.Moment{Revision: 1})
		err = read(&historypb.ChangesRequest{Keys: r.Keys, Until: first}, func(*historypb.Change) error { return nil })
		extent.Revision = revision
	}
	_, itemErr := f.finish()
	return extent, cmp.Or(err, itemErr)
}

// receive sends a request, and yields the changes of its stream. An error ends the sequence. It stores the latest extent in *extent.
func receive(ctx context.Context, conn grpc.ClientConnInterface, r *historypb.ChangesRequest, extent **historypb.Extent) iter.Seq2[*historypb.Change, error] {
	return func(yield func(*historypb.Change, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := historypb.NewHistoryClient(conn).Changes(ctx, r)
		for err == nil {
			var resp *historypb.ChangesResponse
			resp, err = stream.Recv()
			*extent = cmp.Or(resp.GetExtent(), *extent)
			for _, change := range resp.GetChanges() {
				if !yield(change, nil) {
					return
				}
			}
		}
		if !errors.Is(err, io.EOF) {
			yield(nil, err)
		}
	}
}

// sinceRevision converts q.Since to a revision.
func (q *Query) sinceRevision(ctx context.Context, conn grpc.ClientConnInterface) (int64, error) {
	if q.Since.Revision != 0 {
		return q.Since.Revision, nil
	}
	// Ask for the first change after that time. Only its revision is needed.
	r := &historypb.ChangesRequest{Keys: PrefixRange(q.Keys.Prefix), Since: Message(q.Since), Limit: 1, KeysOnly: true}
	for change, err := range receive(ctx, conn, r, new(*historypb.Extent)) {
		return change.GetModRevision() - 1, err
	}
	return math.MaxInt64, nil // no key has changed since that time
}

// Explain turns an error of the History service into a message for the user.
func Explain(err error) error {
	switch s := status.Convert(err); s.Code() {
	case codes.Unimplemented:
		return errors.New("the server has no history: it is not Keelson")
	case codes.OutOfRange, codes.ResourceExhausted, codes.InvalidArgument, codes.PermissionDenied:
		return errors.New(s.Message())
	}
	return err
}
