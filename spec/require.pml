/* An assertion that ends its counterexample with the name of the violated property. */
#define require(property, condition) \
    if \
    :: !(condition) -> printf("violated: "); printf(property); printf("\n"); assert(false) \
    :: else \
    fi
