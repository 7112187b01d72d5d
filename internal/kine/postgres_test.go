package kine

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// For kine, the search path does select the store. This path leads to public, because the first schema does not exist.
func TestSearchPathIsAccepted(t *testing.T) {
	_, log, _ := serve(t, "--endpoint="+pg.Run(t, pg.Options{}).URL("postgres")+"&search_path=absent,public")
	assert.Equal(t, strings.Contains(log.String(), "search_path"), false)
}
