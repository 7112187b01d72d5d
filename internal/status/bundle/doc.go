// Package bundle asks all servers of a store for their parts of a bug report, and writes them as one tar file with gzip.
// It neither prints nor parses flags.
//
//	keelson-report/report.json     the version of this layout, the time, and what is missing
//	keelson-report/status.json     as "keelson status -w json"
//	keelson-report/version.txt     of the program that has asked
//	keelson-report/NAME-ID/        for each server: overview.json, endpoint.json, and the files that it sends
//
// Every text passes bugreport.Mask. What could not be had is listed, and never fails the report.
package bundle
