package raft

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// inRaftLog reports whether a file of a member's Raft log has an entry of newBatch.
func (c *cluster) inRaftLog(id uint64) bool {
	files, err := filepath.Glob(filepath.Join(c.options(id).Dir, "*"))
	c.ok(err)
	for _, file := range files {
		data, err := os.ReadFile(file)
		c.ok(err)
		if bytes.Contains(data, []byte("meta 1")) {
			return true
		}
	}
	return false
}

// The log must also forget the entries that an earlier cut has left in the current file, and those in the spare file.
func TestDefragmentErasesTheRaftLog(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	l := c.log(1)
	n := l.node.Load()
	for range 4 {
		c.put(segmentBytes / 10)
	}
	end := c.put(100)
	c.ok(l.saveAll(t.Context()))
	c.ok(n.do(t.Context(), n.cut))
	assert.Equal(t, c.inRaftLog(1), true)
	for range 2 {
		c.ok(l.Defragment(t.Context()))
		assert.Equal(t, c.inRaftLog(1), false)
	}
	c.close(1)
	c.open(1)
	assert.Equal(t, c.put(100).Position, end.Position+3)
}

func TestMemberCatchesUpAfterTheOthersHaveErased(t *testing.T) {
	c := newCluster(t)
	c.found(3)
	c.same(1, 3, c.put(100))
	c.close(3)
	c.same(1, 2, c.put(100))
	for id := uint64(1); id <= 2; id++ {
		c.ok(c.log(id).Defragment(t.Context()))
		assert.Equal(t, c.inRaftLog(id), false)
	}
	end := c.put(100)
	c.open(3)
	c.same(1, 3, end)
}
