package sqllog

import "testing"

func TestCacheKeepsFewReplacedValues(t *testing.T) {
	const size, last = 1 << 20, 5000
	c := newCache(size)
	value := make([]byte, 1000)
	c.put(1, value) // never replaced
	c.put(2, value)
	for position := int64(3); position <= last; position++ {
		c.put(position, value)
		c.retire(position - 1)
	}
	kept := 0
	for position := int64(2); position < last; position++ {
		if _, ok := c.get(position); ok {
			kept += len(value)
		}
	}
	if kept > size/8 {
		t.Errorf("%d bytes of replaced values are kept, want at most %d", kept, size/8)
	}
	for _, position := range []int64{1, last - 1, last} {
		if _, ok := c.get(position); !ok {
			t.Errorf("the value at %d is gone", position)
		}
	}
}
