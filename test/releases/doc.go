// Package releases checks that this version opens what each release has stored.
//
// The folder testdata has an archive for each release and each scenario. The release's own binary has written the files in it. The
// archive also has that binary's responses, in the folder "answers". A test unpacks the archive, starts this version on it, compares the
// responses, and then writes. It needs no old binary.
//
// A scenario is a pair of functions in scenarios_test.go. The first runs once for each release. Set RELEASED in test/programs.mk to the
// release's commit, and run
//
//	make release-stores VERSION=0.7
//
// With TEST_QUICK, only the releases that introduced a format are opened.
//
// Never write the archives of a release again, and never edit one. A new stored format needs a step in a scenario, or a new scenario.
//
// The archives must open on any day, in any directory, and with any free ports. So leases, certificates and backups last a century,
// members talk over Unix sockets with relative paths, and a database is an SQL dump. The keys in them protect nothing.
package releases
