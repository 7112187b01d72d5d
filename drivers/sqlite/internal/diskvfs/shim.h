#include "sqliteabi.h"

int diskvfs_register(void);
