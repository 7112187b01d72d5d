package postgres

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestLookAlikesAreRefusedByName(t *testing.T) {
	s, database := sharedServer(t), fmt.Sprint("alike_", shared.n.Add(1))
	o := Options{URL: pg.Database(t, s, database), Name: "alike"}
	run := func(sql string) {
		if _, err := s.QueryIn(t.Context(), database, sql); err != nil {
			t.Fatal(err)
		}
	}
	answer := func(version string) {
		run("CREATE OR REPLACE FUNCTION pg_catalog.version() RETURNS text LANGUAGE sql AS $$SELECT '" + version + "'$$")
	}
	run("ALTER FUNCTION pg_catalog.version RENAME TO hidden_version")
	for _, version := range []string{
		"PostgreSQL 16.4 on aarch64-unknown-linux-gnu, compiled by aarch64-unknown-linux-gnu-gcc (GCC) 9.5.0, 64-bit",
		"PostgreSQL 17.5 (6bc9ef8) on x86_64-pc-linux-gnu, compiled by Debian clang version 12.0.1, 64-bit",
	} {
		answer(version)
		open(t, o)
	}
	for name, version := range map[string]string{
		"YugabyteDB":      "PostgreSQL 15.2-YB-2.25.1.0-b0 on x86_64-pc-linux-gnu, compiled by clang version 17.0.6",
		"CockroachDB":     "CockroachDB CCL v24.2.4 (x86_64-pc-linux-gnu, built 2024/10/14, go1.22.5)",
		"Cloudberry":      "PostgreSQL 14.4 (Apache Cloudberry 2.0.0-incubating build 1)",
		"Greenplum":       "PostgreSQL 12.12 (Greenplum Database 7.1.0 build commit:e7c2b1f) on x86_64",
		"Amazon Redshift": "PostgreSQL 8.0.2 on i686-pc-linux-gnu, compiled by GCC gcc (GCC) 3.4.2, Redshift 1.0.77467",
		"openGauss":       "(openGauss 5.0.0 build 8e338bd1) compiled at 2023-03-29",
		"CrateDB":         "CrateDB 5.10.3 (built e185886/NA, Linux 6.12.13-200.fc41.aarch64 aarch64)",
		"Materialize":     "PostgreSQL 9.5 on aarch64-unknown-linux-gnu (Materialize 26.44.1)",
		"RisingWave":      "PostgreSQL 13.14.0-RisingWave-2.9.0-alpha (unknown)",
		"QuestDB":         "PostgreSQL 12.3, compiled by Visual C++ build 1914, 64-bit, QuestDB",
	} {
		answer(version)
		_, ofServer := Open(t.Context(), o)
		_, ofHost := OpenDatabase(t.Context(), Options{URL: o.URL})
		for _, err := range []error{ofServer, ofHost} {
			if err == nil || !strings.Contains(err.Error(), "server is "+name) || isTransient(err) || Unavailable(err) {
				t.Fatalf("%s: got %v, want a final refusal", name, err)
			}
		}
	}
	o.ReadOnly = true // the way out
	open(t, o)
}
