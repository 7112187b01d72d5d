package archive

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"sync"
	"sync/atomic"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/machine"
)

// reader reads the pieces of objects. It is safe for concurrent use.
type reader struct {
	place      backup.Target
	identities []age.Identity
	machine    machine.Machine
	kept       atomic.Int64 // the size of the meta blocks in memory
	extents    extentCache

	mu     sync.Mutex
	merged map[row]*location // where pieces are that a merge has moved
}

// location says where the blocks of a piece are.
type location struct {
	object            *Object
	metasAt, valuesAt int64
	// metaExtent has the meta block, and extent the value block.
	metaExtent, extent *extent
}

// stored is a piece in the place.
type stored struct {
	row
	location
	metas []byte // decrypted, but compressed; nil if it is read again for each use
}

// pieces reads the table of an object, and checks its meta blocks. It keeps those if there is room for them.
func (r *reader) pieces(ctx context.Context, o *Object) ([]*stored, error) {
	// A small object takes two requests with its values. Its metas usually lie in the first half. If not, the second request takes the rest.
	first, small := int64(tableRead), o.Size < extentBytes
	if small {
		first = max(first, o.Size/2)
	}
	t, err := readTable(ctx, r.place, o, first)
	if err != nil || len(t.rows) == 0 {
		return nil, err
	}
	end := t.rows[0].valuesAt
	keep := r.kept.Add(end) <= int64(r.machine.Size(int(keptMetas())))
	if end > int64(len(t.start)) {
		if small {
			end = o.Size
		}
		if err := t.extend(ctx, r.place, end); err != nil {
			return nil, err
		}
	}
	pieces, at := make([]*stored, len(t.rows)), t.locations()
	if e := at[0].extent; e.at+e.size <= int64(len(t.start)) && int64(r.extents.size()) < cacheBytes() {
		r.extents.add(e, bytes.Clone(t.start[e.at:][:e.size]))
	}
	for i, l := range t.rows {
		p := &stored{row: l.row, location: at[i]}
		sealed, err := t.block(l.Metas, l.metasAt)
		if err != nil {
			return nil, err
		}
		metas, err := decrypt(o, &p.row, sealed, r.identities)
		if err != nil {
			return nil, err
		}
		if pieces[i] = p; keep {
			p.metas = bytes.Clone(metas)
		}
	}
	return pieces, nil
}

// contents decodes the meta block of a piece.
func (r *reader) contents(ctx context.Context, p *stored) (c *contents, err error) {
	compressed := p.metas
	if compressed == nil {
		if compressed, err = r.fetch(ctx, p, r.metaBlock); err != nil {
			return nil, err
		}
	}
	plain, err := inflate(p.object, p.Metas, compressed)
	if err != nil {
		return nil, err
	}
	return parseMetas(p.object, &p.row, plain)
}

// values decodes the value block of a piece.
func (r *reader) values(ctx context.Context, p *stored) ([]byte, error) {
	if p.Values.Decoded == 0 {
		return nil, nil
	}
	compressed, err := r.fetch(ctx, p, r.valueBlock)
	if err != nil {
		return nil, err
	}
	return inflate(p.object, p.Values, compressed)
}

// metaBlock reads and checks the meta block of a piece.
func (r *reader) metaBlock(ctx context.Context, p *row, l *location) ([]byte, error) {
	return r.block(ctx, l.metaExtent, p.Metas, l.metasAt)
}

// valueBlock reads and checks the value block of a piece.
func (r *reader) valueBlock(ctx context.Context, p *row, l *location) ([]byte, error) {
	return r.block(ctx, l.extent, p.Values, l.valuesAt)
}

// block reads and checks a block of an extent. Its offset counts from the start of the object.
func (r *reader) block(ctx context.Context, e *extent, b block, at int64) ([]byte, error) {
	data, err := r.extents.load(ctx, r.place, e)
	if err != nil {
		return nil, err
	}
	r.extents.taken(e, b.Size)
	sealed, err := checked(e.object, b, at, data[at-e.at:][:b.Size])
	if err != nil {
		r.extents.taken(e, e.size) // the next download may be sound
	}
	return sealed, err
}

// fetch reads a block and decrypts it. If the server has merged the piece's object meanwhile, fetch follows the piece.
func (r *reader) fetch(ctx context.Context, p *stored, read func(context.Context, *row, *location) ([]byte, error)) ([]byte, error) {
	r.mu.Lock()
	l := r.merged[p.row]
	r.mu.Unlock()
	if l == nil {
		l = &p.location
	}
	sealed, err := read(ctx, &p.row, l)
	if missing(err) && l.object.Kind == KindLog {
		moved, ferr := r.follow(ctx, p, l)
		if ferr != nil {
			return nil, ferr
		}
		if moved != nil {
			l = moved
			sealed, err = read(ctx, &p.row, l)
		}
	}
	if err != nil {
		return nil, err
	}
	return decrypt(l.object, &p.row, sealed, r.identities)
}

// missing reports whether err says that a listed object is gone.
func missing(err error) bool {
	b, ok := errors.AsType[*BadObjectError](err)
	return ok && errors.Is(b.Err, fs.ErrNotExist)
}

// follow looks for a piece that is no longer at its old location. It returns nil if no object has the piece.
func (r *reader) follow(ctx context.Context, p *stored, old *location) (*location, error) {
	c, err := list(ctx, r.place, prefix(old.object.Store, old.object.Timeline))
	if err != nil || len(c.Stores) == 0 {
		return nil, err
	}
	for _, o := range c.Stores[0].Timelines[0].Logs {
		if o.From.Position > p.From.Position || o.To.Position < p.To.Position {
			continue
		}
		t, err := readTable(ctx, r.place, o, tableRead)
		if _, isBad := errors.AsType[*BadObjectError](err); isBad {
			continue
		}
		if err != nil {
			return nil, err
		}
		var found *location
		r.mu.Lock()
		if r.merged == nil {
			r.merged = map[row]*location{}
		}
		for i, l := range t.locations() {
			if r.merged[t.rows[i].row] = &l; t.rows[i].row == p.row {
				found = &l
			}
		}
		r.mu.Unlock()
		if found != nil {
			return found, nil
		}
	}
	return nil, nil
}
