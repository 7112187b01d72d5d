package archive

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/maphash"
	"math/big"
	"os"
	"slices"
	"sync/atomic"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// spill keeps the live values of a View in a temporary file.
//
//   - The file has no name, and its key exists only in memory. So no value can be read from it after the process has ended.
//   - Each value is sealed with its position as the nonce. A position always has the same value, so a nonce seals only one text.
//   - The file only saves time. If it cannot be written or read, the values come from their blocks again.
type spill struct {
	pieces []atomic.Pointer[spilled] // by piece; nil until its values are in the file
	slow   func(error)

	mu     wait.Mutex // held during a write, which may read from the place
	live   *big.Int   // bit p is set if the put at position p is live; nil until the first write
	file   *os.File   // file and seal are set before any element of pieces, and do not change
	seal   cipher.AEAD
	size   int64
	buf    []byte
	closed bool // by close, or by a failure
}

// spilled locates the values of a piece. The value at positions[i] lies between offsets[i] and offsets[i+1].
type spilled struct{ positions, offsets []int64 }

func (s *spill) init(pieces int) { s.pieces = make([]atomic.Pointer[spilled], pieces) }

// OnSlow sets a function that is called once if the temporary file cannot be written. Call OnSlow before any read of values.
func (v *View) OnSlow(fn func(error)) { v.cache.spill.slow = fn }

// NoSpill makes the View keep no values in a temporary file. It is for a caller that reads each value once. Call it before any read of values.
func (v *View) NoSpill() { v.cache.spill.closed = true }

func (s *spill) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closed
}

func (s *spill) isUsed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.size > 0
}

func nonce(position int64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), uint64(position))
}

// read returns a value if the file has it.
func (s *spill) read(piece int, position int64) (value []byte, ok bool) {
	at := s.pieces[piece].Load()
	if at == nil {
		return nil, false
	}
	i, ok := slices.BinarySearch(at.positions, position)
	if !ok {
		return nil, false
	}
	sealed := make([]byte, at.offsets[i+1]-at.offsets[i])
	_, err := s.file.ReadAt(sealed, at.offsets[i])
	if err == nil {
		value, err = s.seal.Open(sealed[:0], nonce(position), sealed, nil)
	}
	return value, err == nil
}

// write adds the live values of a block, unless the file has them.
func (s *spill) write(ctx context.Context, v *View, d *decoded) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || s.pieces[d.piece].Load() != nil {
		return
	}
	if s.live == nil {
		if s.live = v.livePositions(ctx); s.live == nil {
			return
		}
	}
	if err := s.append(&v.pieces[d.piece], d); err != nil {
		if s.closed = true; s.slow != nil {
			s.slow(fmt.Errorf("keep values in %s: %w", os.TempDir(), err))
		}
	}
}

func (s *spill) append(p *placed, d *decoded) error {
	if s.file == nil {
		if err := s.create(); err != nil {
			return err
		}
	}
	at := &spilled{offsets: []int64{s.size}}
	s.buf = s.buf[:0]
	for i := range p.n {
		if position := p.after + i + 1; s.live.Bit(int(position)) == 1 {
			s.buf = s.seal.Seal(s.buf, nonce(position), d.value(d.values, i), nil)
			at.positions, at.offsets = append(at.positions, position), append(at.offsets, s.size+int64(len(s.buf)))
		}
	}
	if !hasRoom(s.file, len(s.buf)) {
		return errors.New("the disk is nearly full")
	}
	if _, err := s.file.WriteAt(s.buf, s.size); err != nil {
		return err
	}
	s.size += int64(len(s.buf))
	s.pieces[d.piece].Store(at)
	return nil
}

func (s *spill) create() error {
	key := make([]byte, 32)
	_, _ = rand.Read(key) // it never fails
	block, err := aes.NewCipher(key)
	if err != nil {
		return err
	}
	if s.seal, err = cipher.NewGCM(block); err != nil {
		return err
	}
	if s.file, err = os.CreateTemp("", "keelson-values-"); err != nil {
		return err
	}
	return os.Remove(s.file.Name())
}

// hasRoom reports whether a write leaves a tenth of the disk free, or 1 GiB. A running store may share that disk.
func hasRoom(file *os.File, bytes int) bool {
	var fs syscall.Statfs_t
	if syscall.Fstatfs(int(file.Fd()), &fs) != nil {
		return true
	}
	return uint64(fs.Bavail)*uint64(fs.Bsize) >= uint64(bytes)+min(uint64(fs.Blocks)*uint64(fs.Bsize)/10, 1<<30)
}

func (s *spill) close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed = true; s.file == nil {
		return nil
	}
	if err := s.file.Close(); !errors.Is(err, os.ErrClosed) {
		return err
	}
	return nil
}

// livePositions returns the set of the puts that no later change replaces, or nil if the metas cannot be read now. It knows keys
// only by their hashes. A collision leaves a put out, which costs only time.
func (v *View) livePositions(ctx context.Context) *big.Int {
	live, seen, seed := new(big.Int), map[uint64]struct{}{}, maphash.MakeSeed()
	for i := range slices.Backward(v.pieces) {
		c, err := v.contents(ctx, &v.pieces[i])
		if err != nil {
			return nil
		}
		for _, e := range slices.Backward(c.entries) {
			r, _ := mvcc.Decode(&e) // loading the log reports a malformed entry
			for _, change := range r.Changes {
				key := maphash.String(seed, change.Key)
				if _, replaced := seen[key]; !replaced && !change.Tombstone() {
					live.SetBit(live, int(e.Position), 1)
				}
				seen[key] = struct{}{}
			}
		}
	}
	return live
}
