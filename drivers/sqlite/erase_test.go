package sqlite

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"strconv"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// showing returns a value that repeats its position, so that a small remnant shows it too.
func showing(position int64, size int) []byte {
	return bytes.Repeat(fmt.Appendf(nil, "<%06d>", position), size/8+1)
}

// The sizes cover rows that share a page, and overflow pages that are full or not. Each round reuses the pages of the one before.
func TestDefragmentErasesScrubbedValues(t *testing.T) {
	for _, pageSize := range []int{1024, 4096} {
		random := rand.New(rand.NewPCG(1, 2))
		l := openLog(t, Options{Lazy: true, PageSize: pageSize})
		var end drivers.End
		live := map[int64][]byte{}
		for round := range 6 {
			for range 300 {
				value := showing(end.Position+1, random.IntN([]int{100, 1500, 13000}[random.IntN(3)]))
				b := newBatch(1, value)
				assert.OK(t, l.Append(t.Context(), end, b))
				end = drivers.End{Position: end.Position + 1, Batch: b.ID}
				live[end.Position] = value
			}
			var dead []int64
			for p := range end.Position {
				if live[p] != nil && random.IntN(2) == 0 {
					dead = append(dead, p)
					delete(live, p)
				}
			}
			assert.OK(t, l.Scrub(t.Context(), dead))
			if round%2 == 0 {
				continue
			}
			assert.OK(t, l.Defragment(t.Context()))
			// This save writes pages that SQLite may have had in its cache.
			b := newBatch(1, nil)
			assert.OK(t, errors.Join(l.Append(t.Context(), end, b), l.Save(t.Context())))
			end = drivers.End{Position: end.Position + 1, Batch: b.ID}

			file := make([]byte, fileSize(t, l.opts.Path))
			_, err := l.file.ReadAt(file, 0)
			assert.OK(t, err)
			found := map[int64]bool{}
			for _, m := range regexp.MustCompile(`<(\d{6})>`).FindAllSubmatch(file, -1) {
				p, _ := strconv.ParseInt(string(m[1]), 10, 64)
				found[p] = true
			}
			for p, want := range live {
				var got [1][]byte
				assert.OK(t, l.Values(t.Context(), []int64{p}, got[:]))
				assert.Equal(t, string(got[0]), string(want))
				delete(found, p)
			}
			if len(found) > 0 {
				t.Fatalf("with pages of %d bytes, the file has bytes of %d scrubbed values", pageSize, len(found))
			}
		}
	}
}

// Whichever bit of a page's header or of its cell pointers is flipped, erasing must keep the bytes of the rows for a repair.
func TestEraseKeepsTheRowsOfADamagedPage(t *testing.T) {
	l := openLog(t, Options{PageSize: 1024})
	var end drivers.End
	for end.Position < 5 {
		b := newBatch(1, showing(end.Position+1, 80))
		assert.OK(t, l.Append(t.Context(), end, b))
		end = drivers.End{Position: end.Position + 1, Batch: b.ID}
	}
	assert.OK(t, errors.Join(l.Scrub(t.Context(), []int64{2, 4}), l.Close()))
	intact, err := os.ReadFile(l.opts.Path)
	assert.OK(t, err)
	number := bytes.Index(intact, showing(1, 80))/1024 + 1
	f, err := os.OpenFile(l.opts.Path, os.O_RDWR, 0)
	assert.OK(t, err)
	defer f.Close()
	file := pageFile{file: f}
	file.setSize(1024, int64(len(intact)))
	refused := 0
	for bit := range 8 * (8 + 2*3) {
		damaged := bytes.Clone(intact)
		damaged[(number-1)*1024+bit/8] ^= 1 << (bit % 8)
		_, err := f.WriteAt(damaged, 0)
		assert.OK(t, err)
		changed := map[uint32][]byte{}
		if !file.erase(uint32(number), changed) {
			refused++
		}
		for _, p := range []int64{1, 3, 5} {
			if page := changed[uint32(number)]; page != nil && !bytes.Contains(page, showing(p, 80)) {
				t.Errorf("with bit %d flipped, row %d is erased", bit, p)
			}
		}
	}
	assert.Equal(t, refused > 0, true)
}
