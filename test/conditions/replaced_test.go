package conditions

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A member replaces its corrupt database. The operator cannot wait for a day, and deletes the data that was set aside.
var _ = bringsAbout(condition.DataReplaced, func(t *testing.T) situation {
	s := managed(t)[2]
	s.put("before", 1)
	s.stop()
	path := datadir.Database.In(s.DataDir)
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	copy(data, "no header")
	assert.OK(t, os.WriteFile(path, data, 0o600))
	s.startAgain().awaitText(condition.DataReplaced, "could not run on it")
	s.startAgain().ready()
	aside := datadir.MemberDir(s.DataDir) + datadir.AsideSuffix
	return situation{server: s, keeps: "before", byHand: func() { assert.OK(t, os.RemoveAll(aside)) }}
})
