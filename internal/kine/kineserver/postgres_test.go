package kineserver

import (
	"strings"
	"testing"

	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/pg"
)

// For kine, the search path does select the store. This path leads to public, because the first schema does not exist.
func TestSearchPathIsAccepted(t *testing.T) {
	_, log, _ := serve(t, "--endpoint="+pg.Run(t, pg.Options{}).URL("postgres")+"&search_path=absent,public")
	kt.Equal(t, strings.Contains(log.String(), "search_path"), false)
}
